"""Which other broker groups may have a topic, by what they last told this replica. No I/O.

A broker group reports all its topics periodically, and announces each new topic and each change
of a binding in advance.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from dledger.remoting.bodies.topic_groups import Binding, TopicReport

# A report that was requested this long after an announcement has the topic, if it was created.
CREATION_S: Final = 10.0
ANNOUNCEMENTS_MAX: Final = 100_000  # per broker group


class _Announcement(NamedTuple):
    received_s: float
    is_lite: bool


class _BindingChange(NamedTuple):
    received_s: float
    is_removal: bool
    was_added: bool  # by this or an earlier change


class TopicOwners:
    """The topics of the other broker groups.

    Attributes:
        responsive: The broker groups that were heard from since they last failed to respond.
    """

    def __init__(self) -> None:
        self.responsive: set[str] = set()
        self._listed: set[str] | None = None
        self._reports: dict[str, TopicReport] = {}
        self._announced: dict[str, dict[str, _Announcement]] = {}  # by broker group, then by topic
        self._bindings: dict[str, dict[Binding, _BindingChange]] = {}

    @property
    def has_listed_groups(self) -> bool:
        """Whether a nameserver has listed the broker groups since this replica started."""
        return self._listed is not None

    def has_reported(self, name: str) -> bool:
        """Return whether a broker group has reported its topics since this replica started."""
        return name in self._reports

    def set_groups(self, names: Collection[str]) -> None:
        """Record the list of the other broker groups, and drop those that are not on it."""
        self._listed = listed = set(names)
        self.responsive &= listed
        self._reports = {name: each for name, each in self._reports.items() if name in listed}
        self._announced = {name: each for name, each in self._announced.items() if name in listed}
        self._bindings = {name: each for name, each in self._bindings.items() if name in listed}

    def record_report(self, name: str, report: TopicReport, requested_s: float) -> None:
        """Record all topics of a broker group. Its recent announcements stay valid."""
        self.responsive.add(name)
        self._reports[name] = report
        self._announced[name] = {
            topic: each
            for topic, each in self._announced.get(name, {}).items()
            if each.received_s + CREATION_S > requested_s
        }
        self._bindings[name] = {
            binding: each
            for binding, each in self._bindings.get(name, {}).items()
            if each.received_s + CREATION_S > requested_s
        }

    def record_binding(
        self, name: str, binding: Binding, now_s: float, *, is_removal: bool = False
    ) -> None:
        """Record that a broker group is about to add or remove a binding."""
        announced = self._bindings.setdefault(name, {})
        was_added = not is_removal or (binding in announced and announced[binding].was_added)
        announced[binding] = _BindingChange(now_s, is_removal, was_added)
        if len(announced) > ANNOUNCEMENTS_MAX:
            del announced[next(iter(announced))]

    def recent_bindings(self, name: str, topic: str) -> list[Binding]:
        """Return the bindings to an exchange that a broker group's last report may lack.

        They include those that it was about to remove, because a removal can be refused.
        """
        changes = self._bindings.get(name, {}).items()
        return [binding for binding, each in changes if binding.topic == topic and each.was_added]

    def announced_for(self, name: str, queue: str) -> list[Binding]:
        """Return the bindings of a task queue whose change a broker group has announced."""
        return [binding for binding in self._bindings.get(name, ()) if binding.queue == queue]

    def removers(self, bindings: Collection[Binding]) -> set[str]:
        """Return the broker groups whose last announcement for one of these was a removal."""
        return {
            name
            for name, changes in self._bindings.items()
            if any(each in changes and changes[each].is_removal for each in bindings)
        }

    def record_announcement(self, name: str, topic: str, now_s: float, *, is_lite: bool) -> None:
        """Record that a broker group is about to create a topic."""
        announced = self._announced.setdefault(name, {})
        earlier = announced.pop(topic, None)
        announced[topic] = _Announcement(now_s, is_lite or bool(earlier and earlier.is_lite))
        if len(announced) > ANNOUNCEMENTS_MAX:
            del announced[next(iter(announced))]

    def possible_owners(self, topic: str) -> set[str]:
        """Return the broker groups that reported or announced a topic, or have never reported."""
        return {
            *(name for name in self._listed or () if name not in self._reports),
            *(name for name, report in self._reports.items() if topic in report.names),
            *(name for name, announced in self._announced.items() if topic in announced),
        }

    def has_silent_owner(self, topic: str) -> bool:
        """Return whether a broker group that may have a topic has failed to respond."""
        return not self.possible_owners(topic) <= self.responsive

    def former_groups(self, topic: str, ignored: Collection[str] = ()) -> set[str]:
        """Return a deleted topic's consumer groups, by the reports of all but `ignored`."""
        reports = (report for name, report in self._reports.items() if name not in ignored)
        return {group for report in reports for group in report.deleted.get(topic, ())}

    def is_kept(self, topic: str) -> bool:
        """Return whether a topic was reported as kept until consumed."""
        reported = (report.topics.get(topic) for report in self._reports.values())
        return any(each and each.is_kept for each in reported)

    def is_lite_parent(self, topic: str) -> bool:
        """Return whether a topic was reported or announced as a parent of lite topics."""
        reported = (report.topics.get(topic) for report in self._reports.values())
        announced = (topics.get(topic) for topics in self._announced.values())
        return any(each and each.is_lite for each in (*reported, *announced))
