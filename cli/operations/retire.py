"""Draining of a broker group, so that it can be stopped without losing a message.

1. Users, consumer groups and topics that only this broker group has are copied to the others.
2. The nameservers leave it out of producers' routes. It still accepts sends while these spread.
3. Its topics become read-only.
4. Delayed messages, scheduled retries and messages that no consumer group reads are moved. Consumer
   groups read the rest, and open transactions end.
5. It is marked as retired, and stores no new message from then on. Only a count that follows the
   mark is conclusive. If that finds anything, the mark is removed and step 4 continues.
6. The others adopt the consumer groups that its topics wait for.
7. Its deduplication ids are copied, and the others stop looking ids up in it.

All progress is in the cluster's own state, so an interrupted run continues when it is repeated.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from cli.diagnosis.agreement import split_parents
from cli.diagnosis.causes import plural
from cli.errors import CommandError, ExitCode, UsageError
from cli.operations.extend import (
    Report,
    consumers_of,
    copy_consumer_groups,
    copy_teams,
    copy_topics,
    is_writable,
)
from cli.shell_quoting import command_line
from dledger.codes import DEAD_LETTER_PREFIX, GROUP_TOPIC_PREFIXES, Permission, ResponseCode
from dledger.errors import BrokerResponseError, ChangeRefusedError, DLedgerError
from dledger.model import TopicConfig
from dledger.remoting.bodies.dedup import CopyIds
from dledger.remoting.bodies.exports import Exports
from dledger.remoting.bodies.migration import Metadata, MoveMessages, Remaining
from dledger.retention import default_policy, parse_policy

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.migration import Migration
    from dledger.client.admin.partial_cluster import PartialAdmin

GRACE_S: Final = 35.0  # clients refresh their routes every 30 s
POLL_S: Final = 1.0
REPORT_S: Final = 5.0
_CONCLUSIVE_CHECKS: Final = 2  # see GET_REMAINING_MESSAGES
_NAMED_MAX: Final = 5


@dataclass
class Moved:
    """The numbers of messages that one run has moved.

    Attributes:
        delayed: Delayed messages and scheduled retries.
        unread: Dead letters and other messages that no consumer group reads.
    """

    delayed: int = 0
    unread: int = 0


@dataclass(frozen=True)
class Succession:
    """The metadata of a retiring broker group and of those that stay. No I/O.

    Attributes:
        own: The retiring broker group's metadata.
        staying: The metadata of the others by name, the preferred successor first.
    """

    own: Metadata
    staying: Mapping[str, Metadata]

    @property
    def successor(self) -> str:
        """The broker group that takes over unless another one is better suited."""
        return next(iter(self.staying))

    def open_topics(self) -> list[TopicConfig]:
        """Return the retiring broker group's topics that still accept producers' sends."""
        return [each for each in (*self._topics(), *self.own.named_topics) if is_writable(each)]

    def sole_topics(self) -> list[TopicConfig]:
        """Return the topics that no other broker group has, and cannot create on demand."""
        consumed_dead_letters = [
            topic
            for name, topic in self.own.topics.items()
            if name.startswith(DEAD_LETTER_PREFIX) and name in self.own.consumers
        ]
        topics = (*self._topics(), *consumed_dead_letters)
        return [topic for topic in topics if not self._holders(topic.name)]

    def binding_targets(self, topic: str, queue: str) -> list[str]:
        """Return the broker groups that are to route from an exchange's topic to a task queue.

        One that lacks the queue's topic cannot, and is left out unless there is no other.
        """
        holders = [name for name, each in self.staying.items() if each.has_topic(topic)]
        return [name for name in holders if self.staying[name].has_topic(queue)] or holders

    def stranded_topics(self) -> list[str]:
        """Return the topics that other broker groups have, but only as read-only."""
        return [
            topic.name
            for topic in self.open_topics()
            if (holders := self._holders(topic.name)) and not any(holders.values())
        ]

    def consumers(self) -> dict[str, list[str]]:
        """Return each topic's consumer groups in the broker groups that stay."""
        return consumers_of(self.staying.values())

    def move_request(self) -> MoveMessages:
        """Return the request that moves each topic's messages to a broker group with the topic."""
        targets = {
            topic.name: max(holders, key=holders.__getitem__)
            for topic in self._topics()
            if (holders := self._holders(topic.name))
        }
        exceptions = {topic: name for topic, name in targets.items() if name != self.successor}
        return MoveMessages(target=self.successor, topic_targets=exceptions)

    def shortage(self, remaining: Remaining) -> tuple[list[str], int, int] | None:
        """Return targets that lack kept share for the moves, with the bytes needed and left."""
        moves = self.move_request()
        needed = Counter(dict.fromkeys((moves.target, *moves.topic_targets.values()), 0))
        for topic, size_bytes in remaining.kept_bytes.items():
            needed[moves.topic_targets.get(topic, moves.target)] += size_bytes
        # The topics of the delayed messages are unknown, so they count for all targets together.
        together = sorted(needed), needed.total() + remaining.delayed_bytes
        for names, size_bytes in (together, *(([name], needed[name]) for name in needed)):
            rooms = [self.staying[name].kept_room_bytes for name in names]
            if None not in rooms and size_bytes > (room_bytes := sum(filter(None, rooms))):
                return names, size_bytes, room_bytes
        return None

    def id_shortage(self) -> tuple[str, int] | None:
        """Return a target that lacks room for the deduplication ids, with the number that fit.

        The topics of the ids are unknown, so each target must have room for all. The count of a
        fenced broker group includes void ids, which are not copied.
        """
        if self.own.is_fenced:
            return None
        moves = self.move_request()
        for name in sorted({moves.target, *moves.topic_targets.values()}):
            room = self.staying[name].id_room
            if room is not None and room < self.own.id_count:
                return name, room
        return None

    def _topics(self) -> list[TopicConfig]:
        return [t for t in self.own.topics.values() if not t.name.startswith(GROUP_TOPIC_PREFIXES)]

    def _holders(self, topic: str) -> dict[str, bool]:
        """Return the staying broker groups that have a topic, and whether it is writable there."""
        return {
            name: is_writable(metadata.topics[topic])
            for name, metadata in self.staying.items()
            if topic in metadata.topics
        }


class Retirement:
    """One run of draining a broker group."""

    def __init__(
        self, admin: PartialAdmin, name: str, report: Report, *, successor: str | None = None
    ) -> None:
        self._admin = admin
        self._migration = admin.migration()
        self._name = name
        self._report = report
        self._successor = successor
        self._moved = Moved()
        self._reported_s = -REPORT_S

    async def run(self, *, grace_s: float, timeout_s: float) -> Moved:
        """Drain the broker group. On return, it holds nothing that would be missed.

        Args:
            grace_s: How long sends are still accepted after the routes have changed.
            timeout_s: How long to wait for consumers and transactions without any message to move.

        Raises:
            CommandError: The broker group cannot be retired, or is not drained yet.
        """
        succession = await self._check()
        try:
            await self._hand_over(succession)
            is_routed = self._name not in await self._migration.unrouted()
            await self._migration.set_routed(self._name, False)
            if is_routed or succession.open_topics():
                self._report(f"{self._name}: waiting {grace_s:g} s for producers to stop sending")
                await asyncio.sleep(grace_s)
            await self._copy_ids(succession, marks_only=True)  # ahead of the retries
            await self._drain(timeout_s)
            succession = await self._succession()
            await self._hand_over(succession)
            for name in succession.staying:
                await self._migration.copy_topic_groups(self._name, name)
            await self._pass_on_ids(succession)
            await self._check_exports()
            await self._check_still_retired()
            await self._migration.record_retirement(self._name)
        except DLedgerError as error:
            again = command_line("broker-group retire", self._name)
            undo = command_line("broker-group add", self._name)
            raise CommandError(
                f"{self._name} is not retired and must keep running: {error}. Continue with "
                f"`{again}`, or put it back into service with `{undo}`",
                ExitCode.UNKNOWN,
            ) from error
        return self._moved

    async def _check(self) -> Succession:
        """Refuse a retirement that would fail sends or lose messages, before any change."""
        if missing := await self._admin.find_unavailable():
            reasons = "; ".join(f"{name}: {why}" for name, why in missing.items())
            raise CommandError(f"all broker groups must be available to retire one; {reasons}")
        succession = await self._succession()
        for name, metadata in {self._name: succession.own, **succession.staying}.items():
            if metadata.is_retired is None:
                raise CommandError(
                    f"{name} runs an older version or feature level, which may overlook messages "
                    "and consumer groups: upgrade it first"
                )
        order_topics = await self._migration.order_topics()
        if pinned := [topic for topic, counts in order_topics.items() if self._name in counts]:
            raise CommandError(
                f"the keys of the order topics {_some(pinned)} are pinned to {self._name}: "
                "pin them to other queues first, with `dledger topic order TOPIC --queues`"
            )
        if stranded := succession.stranded_topics():
            raise CommandError(
                f"the topics {_some(stranded)} are writable only in {self._name}: open them in "
                "another broker group first, with `dledger topic create TOPIC --permission rw`"
            )
        remaining = await self._migration.remaining(self._name, succession.consumers())
        if shortage := succession.shortage(remaining):
            targets, needed_bytes, room_bytes = shortage
            raise CommandError(
                f"the kept and delayed messages of {self._name} do not fit into {_some(targets)}: "
                f"they need {needed_bytes:,} bytes of the kept share, and {room_bytes:,} are left. "
                "Consume backlogs first, enlarge the disks, or choose another target with --to"
            )
        # An earlier run may have copied some of the ids, which would now count twice.
        is_unrouted = self._name in await self._migration.unrouted()
        is_resumed = is_unrouted and not succession.open_topics()
        if not is_resumed and (id_shortage := succession.id_shortage()):
            target, id_room = id_shortage
            raise CommandError(
                f"the {succession.own.id_count:,} deduplication ids of {self._name} do not fit "
                f"into {target}, which has room for {id_room:,}. Raise "
                "limits.dedup_ids_max, enlarge the disks, or choose another target with --to"
            )
        return succession

    async def _succession(self) -> Succession:
        running = (await self._admin.cluster()).brokers.keys()
        if self._name not in running:
            raise UsageError(f"there is no broker group {self._name}; known: {sorted(running)}")
        staying = sorted(running - await self._migration.unrouted() - {self._name})
        if not staying:
            raise UsageError(f"{self._name} is the last broker group that accepts sends")
        if self._successor not in (None, *staying):
            raise UsageError(f"--to must be one of {', '.join(staying)}, not {self._successor}")
        staying.sort(key=lambda name: name != self._successor)
        try:
            own, *others = [await self._migration.metadata(n) for n in (self._name, *staying)]
        except BrokerResponseError as error:
            if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                raise
            raise CommandError(
                f"{error.address} runs an older version: upgrade all broker groups first"
            ) from error
        found = dict(zip(staying, others, strict=True))
        retired = [name for name, each in found.items() if each.is_retired]
        if retired and not own.is_retired:
            raise CommandError(
                f"{retired[0]} is retired, but a nameserver offers it to producers: first run "
                f"`{command_line('broker-group retire', retired[0])}` again, or add it"
            )
        if split := split_parents({self._name: own, **found}, self._name):
            raise CommandError(split[0])
        # Checked in every round, so that a parent created meanwhile is not closed or copied.
        if parents := sorted(name for name, topic in own.topics.items() if topic.is_lite):
            delete = command_line("topic delete", parents[0])
            create = command_line("topic create", parents[0], lite=True, broker_group=staying[0])
            raise CommandError(
                f"parents of lite topics cannot be moved, and {self._name} has {_some(parents)}. "
                "For each, stop its producers, wait until it is consumed and has no delayed "
                f"messages or open transactions, then run `{delete}` and `{create}` with its "
                "settings"
            )
        return Succession(own, found)

    async def _hand_over(self, succession: Succession) -> None:
        """Copy the users, teams, consumer groups and topics that the other broker groups lack.

        A broker group that was forgotten may have deleted users and outdated consumer groups.
        """
        is_current = self._name not in await self._migration.fenced()
        for name in succession.staying:
            users = await self._migration.copy_users(self._name, name) if is_current else []
            if users:
                self._report(f"{name}: copied the users {_some(users)}")
            known = {*succession.staying[name].users, *users}
            if missing := sorted(succession.own.users.keys() - known):
                self._report(
                    f"warning: {name} lacks the users {_some(missing)}, which may have been "
                    "deleted; create those that you still need"
                )
            if is_current:
                teams, there = succession.own.teams.values(), succession.staying[name]
                await copy_teams(self._admin, teams, name, there, self._report)
            await copy_consumer_groups(
                self._admin, [self._name], name, self._report, updates=is_current
            )
        await self._copy_sole_topics(succession)
        await self._copy_bindings(await self._succession())

    async def _copy_bindings(self, succession: Succession) -> None:
        """Have the other broker groups of each exchange route its tasks as this one does."""
        for topic, queue in succession.own.possible_bindings():
            for target in succession.binding_targets(topic, queue):
                if not await self._migration.copy_bindings(self._name, target, topic, queue):
                    raise CommandError(
                        f"{target} cannot route the tasks of {topic} to the queue {queue}: add the "
                        f"topic {queue} to {target}"
                    )

    async def _pass_on_ids(self, succession: Succession) -> None:
        """Copy the deduplication ids. Until all are copied, the others still find them here."""
        # An earlier release does not void the ids of a broker group that was forgotten.
        await self._copy_ids(succession, marks_only=self._name in await self._migration.fenced())
        # Its own peers go first. While it has any, it rejoins the others after a leader change.
        others = (await self._admin.cluster()).brokers.keys() - {self._name}
        for name in (self._name, *sorted(others)):
            await self._check_still_retired()
            await self._migration.remove_dedup_peer(name, self._name)

    async def _check_exports(self) -> None:
        """Refuse to end while exports wait, which `site recover` and `doctor` would not find."""
        members = (await self._admin.replicas(self._name)).members
        asked = (self._admin.sites().exports(each.address) for each in members)
        for exports in await asyncio.gather(*asked, return_exceptions=True):
            if isinstance(exports, Exports) and any(file.unsettled for file in exports.files):
                raise ChangeRefusedError(
                    "it has messages that a forced switch lost: run `dledger site recover`"
                )

    async def _check_still_retired(self) -> None:
        if not (await self._migration.metadata(self._name)).is_retired:
            raise CommandError("another command has put it back into service")

    async def _copy_ids(self, succession: Succession, *, marks_only: bool) -> None:
        moves, total = succession.move_request(), 0
        request = CopyIds(
            target=moves.target, topic_targets=moves.topic_targets, marks_only=marks_only
        )
        while (copied := await self._migration.copy_dedup_ids(self._name, request)).position:
            request, total = replace(request, after=copied.position), total + copied.count
            self._progress(f"copied {total:,} deduplication ids so far")
        if total and not marks_only:
            self._report(f"{self._name}: copied {total:,} deduplication ids")

    async def _copy_sole_topics(self, succession: Succession) -> None:
        if topics := succession.sole_topics():
            target = succession.successor
            created = await copy_topics(self._admin, [self._name], target, topics, self._report)
            self._report(f"{target}: created the topics {_some(created)}")

    async def _drain(self, timeout_s: float) -> None:
        deadline = _now_s() + timeout_s
        empty_checks = 0
        while True:
            succession = await self._succession()
            await self._copy_sole_topics(succession)  # created since the last round
            for topic in (opened := succession.open_topics()):
                await self._check_not_cancelled()
                closed = replace(topic, permission=topic.permission & ~Permission.WRITE.value)
                await self._admin.topology().change(self._name, closed, {})
            remaining = await self._migration.remaining(self._name, succession.consumers())
            await self._check_not_cancelled()
            is_empty = remaining.is_empty and not opened
            if is_empty != succession.own.is_retired:
                await self._migration.set_retired(self._name, is_empty)
            empty_checks = empty_checks + 1 if is_empty and succession.own.is_retired else 0
            if empty_checks == _CONCLUSIVE_CHECKS:
                return
            if is_empty and not empty_checks:
                continue
            if await self._move(succession.move_request(), remaining):
                deadline = _now_s() + timeout_s
            elif not remaining.is_empty:
                if _now_s() >= deadline:
                    raise CommandError(
                        f"after {timeout_s:g} s it still has {describe(remaining)}"
                        + self._remedy(remaining)
                    )
                self._progress(f"waiting for {describe(remaining)}")
            await asyncio.sleep(POLL_S)

    async def _check_not_cancelled(self) -> None:
        if self._name not in await self._migration.unrouted():
            raise CommandError(
                "producers' routes include it again, because another command has added it or a "
                "nameserver has lost its data"
            )

    async def _move(self, request: MoveMessages, remaining: Remaining) -> bool:
        """Move what was counted, and return whether there was anything."""
        moved, batches = self._moved, partial(_move_batches, self._migration, self._name)
        before = moved.delayed + moved.unread
        async for count in batches(request, remaining.timers):
            moved.delayed += count
            self._progress(f"moved {moved.delayed:,} delayed messages and retries so far")
            await self._check_not_cancelled()
        for topic, total in remaining.unread.items():
            async for count in batches(replace(request, topic=topic, unread=True), total):
                moved.unread += count
                self._progress(f"moved {moved.unread:,} dead letters and unread messages so far")
                await self._check_not_cancelled()
        return moved.delayed + moved.unread > before

    def _remedy(self, remaining: Remaining) -> str:
        if not remaining.unconsumed:
            return ""
        first = remaining.unconsumed[0]
        skip = command_line(
            "consumer reset",
            group=first.group,
            topic=first.topic,
            to="latest",
            broker_group=self._name,
        )
        return f"; start the consumers, or give up their messages, as in `{skip}`"

    def _progress(self, text: str) -> None:
        if _now_s() - self._reported_s >= REPORT_S:
            self._reported_s = _now_s()
            self._report(f"{self._name}: {text}")


async def move_delayed(
    admin: AsyncAdmin,
    topic: str,
    configs: Mapping[str, TopicConfig],
    sources: Iterable[str],
    report: Report,
) -> None:
    """Move a topic's delayed messages from the read-only `sources` to a writable broker group.

    Consumer lag does not include them, so a read-only broker group would look drained too early.
    """
    migration = admin.migration()
    writable = [name for name, config in configs.items() if is_writable(config)]
    if not writable:
        return
    target = (await migration.prefer_routed(writable))[0]
    for source in sources:
        request, total = MoveMessages(target=target, topic=topic), 0
        try:
            if await _differ_unchecked(admin, configs, source, target):
                report(
                    f"warning: delayed messages stay in {source}, because {topic} has another "
                    f"retention or time to live in {target}: make them equal, and repeat this"
                )
                continue
            waiting = (await migration.remaining(source, {})).timers
            async for count in _move_batches(migration, source, request, waiting):
                total += count
            left = (await migration.remaining(source, {})).timers
        except BrokerResponseError as error:
            report(f"warning: delayed messages may still wait in {source}: {error.remark}")
            continue
        if total:
            report(f"{topic}: moved {total:,} delayed messages from {source} to {target}")
        if left:
            retire = command_line("broker-group retire", source)
            report(f"{source} has {left:,} more delayed messages and retries; `{retire}` moves all")


async def _move_batches(
    migration: Migration, source: str, request: MoveMessages, total: int
) -> AsyncIterator[int]:
    """Yield the size of each moved batch. Stop at `total`: another command may move them back."""
    while total > 0 and (count := await migration.move(source, request)):
        total -= count
        yield count


async def _differ_unchecked(
    admin: AsyncAdmin, configs: Mapping[str, TopicConfig], *names: str
) -> bool:
    """Return whether a topic's retention differs, and a broker group is too old to compare it."""
    found = {name: await admin.migration().metadata(name) for name in names if name in configs}
    policies = {
        (
            parse_policy(configs[name].attributes, default_policy(configs[name].name)),
            metadata.settings.get("store.retention_hours"),
        )
        for name, metadata in found.items()
    }
    return len(policies) > 1 and any(each.is_retired is None for each in found.values())


def describe(remaining: Remaining) -> str:
    """Return what a broker group still holds, as an enumeration."""
    parts = [
        f"{plural(each.count, 'message')} of {each.topic} that consumer group {each.group} "
        "has not consumed"
        for each in remaining.unconsumed
    ]
    counts = {
        "open transactions": remaining.transactions,
        "delayed messages and retries": remaining.timers,
        "dead letters and unread messages": sum(remaining.unread.values()),
    }
    parts[:0] = [f"{count:,} {name}" for name, count in counts.items() if count]
    return _some(parts) or "writes in flight, or outputs of ack-and-send that it has yet to forward"


def _now_s() -> float:
    return asyncio.get_running_loop().time()


def _some(names: list[str]) -> str:
    rest = len(names) - _NAMED_MAX
    return ", ".join(names[:_NAMED_MAX]) + (f" and {rest:,} more" if rest > 0 else "")
