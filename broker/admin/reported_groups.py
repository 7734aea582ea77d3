"""The consumer groups that other broker groups have listed in their reports. No I/O.

A broker group that was restored from a backup omits the consumer groups that came later. So an
omission is a release only if the same process of that broker group has listed the consumer group.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Set

from dledger.remoting.bodies.topic_groups import TopicReport

_Pair = tuple[str, str]  # topic, consumer group


class ReportedGroups:
    """What the current leader's process of each other broker group has listed."""

    def __init__(self, is_awaited: Callable[[str, str], object]) -> None:
        """`is_awaited` returns whether a topic waits for a consumer group in this broker group."""
        self._is_awaited = is_awaited
        self._listed: dict[str, tuple[str, set[_Pair]]] = {}

    def record(self, source: str, report: TopicReport) -> None:
        """Remember a report's consumer groups, and the omitted ones that are still awaited."""
        groups = report.subscribers | {name: each.groups for name, each in report.topics.items()}
        pairs = {(topic, group) for topic, names in groups.items() for group in names}
        process, earlier = self._listed.get(source, (None, set()))
        if process == report.process:
            pairs |= {pair for pair in earlier - pairs if self._is_awaited(*pair)}
        self._listed[source] = report.process, pairs

    def released(self, source: str, topic: str, omitted: Set[str]) -> set[str]:
        """Return those consumer groups that the last recorded report omits because of a command."""
        _, pairs = self._listed[source]
        return {group for group in omitted if (topic, group) in pairs}

    def keep_only(self, sources: Collection[str]) -> None:
        """Forget the other broker groups."""
        self._listed = {name: each for name, each in self._listed.items() if name in sources}
