"""What each team holds, and the check against its quotas. No I/O. Rates are in `quotas`.

Every replica counts topics and consumer groups. Only the leader knows the other amounts, which are
sums of those in `usage`. A sum is built when it is first needed, and then follows the changes.

A send is refused once the quota is reached, whatever its size. So a request larger than the quota
cannot wait forever, and the state alone says whether sends are refused.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from broker.capacity.usage import Usage
from broker.messages.fair_share import is_in_reserve
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.topic_groups import topics_of
from broker.service import Service
from broker.system_topics import is_system_group
from dledger.codes import Refusal
from dledger.errors import FlowControlError, PermissionDeniedError
from dledger.group_names import FAILURES_SUFFIX
from dledger.resources import Resource
from dledger.teams import Quota, Team, TeamDirectory, group_of_topic
from store.state.state_store import StateStore

HELD: Final = {
    Quota.STORED_BYTES: Resource.STORED_BYTES,
    Quota.DELAYED_MESSAGES: Resource.DELAYED_MESSAGES,
    Quota.DEDUP_IDS: Resource.DEDUP_IDS,
}


class TeamQuotaError(FlowControlError):
    """A team holds all that its quota allows. Nothing was stored; retry when it holds less."""


class TeamCountError(PermissionDeniedError):
    """A team may have no further topic or consumer group."""

    refusal = Refusal.TEAM_COUNT


class TeamUsage(Service):
    """The amounts that count toward the teams' quotas. No check has an effect."""

    def __init__(
        self,
        teams: TeamDirectory,
        store: StateStore,
        usage: Usage,
        is_system_topic: Callable[[str], bool],
    ) -> None:
        self._teams = teams
        self._store = store
        self._usage = usage
        self._is_system_topic = is_system_topic
        self._sums: dict[Resource, Counter[str]] = {}  # by team
        self._names: dict[Quota, defaultdict[str, set[str]]] = {}  # by team
        self._creating: list[tuple[Quota, str]] = []
        self._reserved = Counter[tuple[str, Quota]]()
        self._ended: deque[tuple[int, str, Quota, int]] = deque()  # see `release`
        usage.on_change = self._add

    def load(self, teams: Iterable[Team]) -> None:
        """Replace the definitions of the teams."""
        before = self._teams.by_prefix
        self._teams.load(teams)
        if self._teams.by_prefix != before:
            self._recount()

    def used(self, team: Team, quota: Quota, topic: str = "") -> int:
        """Return a team's amount. The part of `topic` is current, as in `Usage.holdings`."""
        if (resource := HELD.get(quota)) is None:
            return len(self._names_by_team(quota)[team.name])
        by_topic = self._usage.holdings(resource, topic).by_topic
        if resource not in self._sums:
            self._sums[resource] = Counter()
            for name, amount in by_topic.items():
                self._add(resource, name, amount)
        self._drop_applied()
        return self._sums[resource][team.name] + self._reserved[team.name, quota]

    # --- sends ------------------------------------------------------------------------------

    def send_refusal(self, topic: str, quota: Quota) -> TeamQuotaError | None:
        """Return the error for a send that needs more of a resource, or None if it may have it."""
        team = self._teams.owner(topic)
        if team is None or (limit := team.quotas.get(quota)) is None:
            return None
        if self.used(team, quota, topic) < limit:
            return None
        return TeamQuotaError(_reached(f"topic {topic} refuses the send", team, quota)).because(
            Refusal.TIMERS_FULL if quota is Quota.DELAYED_MESSAGES else None
        )

    def reserve(self, team: str, quota: Quota, amount: int) -> None:
        """Count an amount that was admitted, and that `usage` does not include."""
        self._reserved[team, quota] += amount

    def release(self, team: str, quota: Quota, amount: int, index: int) -> None:
        """End a reservation once a log index is applied, when `usage` has it or never will."""
        self._ended.append((index, team, quota, amount))
        self._drop_applied()

    # --- topics and consumer groups ---------------------------------------------------------

    def creation_refusal(self, quota: Quota, names: Iterable[str]) -> TeamCountError | None:
        """Return the error for topics or consumer groups that do not all fit, or None.

        The retry and dead-letter topics of a consumer group always fit. So does a consumer group
        for which a topic already waits, such as one from another broker group, and the one that
        reports the failed tasks of an existing group.
        """
        known = self._known(quota)
        added: dict[str, set[str]] = {}
        for name in names:
            team = None if name in known else self._owner(quota, name)
            if team is None or quota not in team.quotas or self._is_owed(quota, name):
                continue
            if team.name not in added:
                pending = (each for kind, each in self._creating if kind is quota)
                added[team.name] = {
                    each
                    for each in pending
                    if each not in known and self._owner(quota, each) is team
                }
            added[team.name].add(name)
            if self.used(team, quota) + len(added[team.name]) > team.quotas[quota]:
                return TeamCountError(_reached(f"cannot create {name}", team, quota))
        return None

    def check_creation(
        self, quota: Quota, names: Iterable[str], *, is_output: bool = False
    ) -> None:
        """Raise the error of `creation_refusal`, if any.

        What an output needs may exceed the quota, but not take the broker group's reserve.
        """
        if is_output:
            limit = self._usage.limit(Resource.TOPICS if quota is Quota.TOPICS else Resource.GROUPS)
            pending = sum(kind is quota for kind, _ in self._creating)
            if limit is None or not is_in_reserve(len(self._known(quota)) + pending + 1, limit):
                return
        if refusal := self.creation_refusal(quota, names):
            raise refusal

    def begin_creation(self, quota: Quota, name: str) -> None:
        """Count a topic or consumer group that is being proposed."""
        self._creating.append((quota, name))

    def end_creation(self, quota: Quota, name: str) -> None:
        """Record that the proposal was applied or has failed."""
        self._creating.remove((quota, name))
        self._update_names(quota, [name])

    @contextmanager
    def creating(self, quota: Quota, name: str) -> Iterator[None]:
        """Call `begin_creation` and `end_creation` around a block."""
        self.begin_creation(quota, name)
        try:
            yield
        finally:
            self.end_creation(quota, name)

    # --- events -----------------------------------------------------------------------------

    def on_applied(self, effects: AppliedEffects) -> None:
        """Follow the creations and deletions."""
        if effects.topics or effects.groups:
            self._update_names(Quota.TOPICS, effects.topics)
            self._update_names(Quota.GROUPS, effects.groups)

    def on_state_replaced(self) -> None:
        """Count again."""
        self._recount()

    # --- internals --------------------------------------------------------------------------

    def _drop_applied(self) -> None:
        while self._ended and self._ended[0][0] <= self._store.applied_index:
            _, team, quota, amount = self._ended.popleft()
            self._reserved[team, quota] -= amount

    def _recount(self) -> None:
        self._sums.clear()
        self._names.clear()

    def _add(self, resource: Resource, topic: str, amount: int) -> None:
        if resource in self._sums and (team := self._teams.owner(topic)):
            self._sums[resource][team.name] += amount

    def _known(self, quota: Quota) -> Mapping[str, object]:
        return self._store.topics if quota is Quota.TOPICS else self._store.groups

    def _owner(self, quota: Quota, name: str) -> Team | None:
        team = self._teams.owner(name)
        is_built_in = self._is_system_topic if quota is Quota.TOPICS else is_system_group
        return None if team is None or is_built_in(name) else team

    def _is_owed(self, quota: Quota, name: str) -> bool:
        if quota is Quota.GROUPS:
            queue, suffix, rest = name.partition(FAILURES_SUFFIX)
            reports_failures = bool(suffix) and not rest and queue in self._store.groups
            return reports_failures or bool(topics_of(self._store.rows, name))
        group = group_of_topic(name)
        return group in self._store.groups or (Quota.GROUPS, group) in self._creating

    def _names_by_team(self, quota: Quota) -> defaultdict[str, set[str]]:
        if quota not in self._names:
            self._names[quota] = defaultdict(set)
            self._update_names(quota, self._known(quota))
        return self._names[quota]

    def _update_names(self, quota: Quota, names: Iterable[str]) -> None:
        if (by_team := self._names.get(quota)) is None:
            return
        known = self._known(quota)
        for name in names:
            if (team := self._owner(quota, name)) is None:
                continue
            if name in known:
                by_team[team.name].add(name)
            else:
                by_team[team.name].discard(name)


def _reached(consequence: str, team: Team, quota: Quota) -> str:
    return (
        f"[QUOTA] {consequence}: team {team.name} has reached its quota of {quota.label} "
        f"({quota.show(team.quotas[quota])}); see `dledger team show {team.name}`"
    )
