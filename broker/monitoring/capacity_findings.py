"""Findings about what all topics of a broker group share. Serving leader only.

Each finding asks the check that admits a send, so it lasts exactly as long as its cause. It names
the *culprit*, which holds the most. A user who may not see the culprit learns only which of the
user's own topics are refused.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple

from broker.append.kept_share import DELAYED, SHARE, TRANSACTIONS
from broker.context import BrokerContext
from broker.messages.lite_rules import subscribers_advice
from broker.messages.retention_policy import policy_of
from broker.monitoring.disk_usage import find_pin
from broker.monitoring.finding_texts import amount_of, describe_pin, some_topics
from broker.monitoring.viewer import Viewer
from broker.reading.message_reader import MessageReader
from broker.replicated import feature_levels
from broker.scheduling.time_slices import paced
from broker.system_topics import is_system_group
from broker.topics.consumption import Consumption, paused_topics
from dledger.codes import DEAD_LETTER_PREFIX, GROUP_TOPIC_PREFIXES
from dledger.errors import DiskFullError
from dledger.findings import WARNING_SHARE, Finding, Kind, Level, unknown
from dledger.model import TopicConfig
from dledger.resources import Resource
from dledger.units import format_duration, format_size

FIRST_PASS_WAIT_S: Final = 2.0  # a new leader whose disk may be short runs retention in a second
_POLL_S: Final = 0.05
_FIRST_WORD: Final = re.compile(r"(?:%\w+%)?([^-_%|]*)")


class _Pressure(NamedTuple):
    """A resource that is nearly exhausted.

    Attributes:
        state: A clause that says how much is used.
        sends: The kind of sends that need the resource.
        refuses: The admission's answer for a topic.
    """

    kind: Kind
    resource: Resource
    state: str
    sends: str
    refuses: Callable[[TopicConfig], bool]
    is_effect: bool = False


class CapacityFindings:
    """The source of the findings about disks, ids, timers and the numbers of topics and groups."""

    def __init__(self, context: BrokerContext, reader: MessageReader) -> None:
        self._context = context
        self._reader = reader

    async def __call__(self, viewer: Viewer) -> list[Finding]:
        """Return the findings that concern a viewer."""
        found = self._of_broker_group(viewer)
        pressures = [
            self._disk(),
            self._limit(Kind.DEDUP_IDS, Resource.DEDUP_IDS, "sends with a new deduplication id"),
            self._limit(Kind.DELAYED, Resource.DELAYED_MESSAGES, "delayed sends"),
            self._limit(Kind.DELAYED, Resource.DELAYED_BYTES, "delayed sends"),
        ]
        if await self._is_kept_share_known():
            pressures.append(self._kept_share())
        else:
            found.append(unknown(Kind.KEPT_DISK, "the new leader has yet to measure the backlogs"))
        for pressure in filter(None, pressures):
            found += await self._explain(pressure, viewer)
        found += await self._names(Kind.TOPICS, Resource.TOPICS, viewer.sees_topic)
        return found + await self._names(Kind.GROUPS, Resource.GROUPS, viewer.sees_group)

    def _of_broker_group(self, viewer: Viewer) -> list[Finding]:
        context, found = self._context, []
        if context.fence.is_fenced:
            text = "the broker group was forgotten, so it refuses all sends"
            found.append(Finding(kind=Kind.FENCED, level=Level.PROBLEM, text=text))
        elif context.fence.refuses_sends and viewer.sees_all:  # producers no longer use it
            text = "the broker group is retired, so it refuses all sends"
            found.append(Finding(kind=Kind.FENCED, level=Level.WARNING, text=text))
        if any(map(viewer.sees_topic, paused_topics(context.store))):
            levels, needed = context.raft.levels, feature_levels.Level.DATA_IN_LOG
            older = ", ".join(name for name in levels if levels[name] < needed)
            text = (
                "topics that are kept until consumed also keep their consumed messages until "
                f"feature level {needed:d}, which waits for {older or 'the leader'}"
            )
            found.append(Finding(kind=Kind.DELETION_PAUSED, level=Level.WARNING, text=text))
        pending_bytes = max(context.raft.pending_bytes, context.appender.pending_bytes)
        limit = context.config.limits.pending_bytes_max
        if pending_bytes >= WARNING_SHARE * limit:
            text = (
                f"{format_size(pending_bytes)} are waiting to be replicated; "
                f"sends are refused at {format_size(limit)}"
            )
            level = Level.PROBLEM if pending_bytes >= limit else Level.WARNING
            found.append(Finding(kind=Kind.OVERLOAD, level=level, text=text))
        return found

    def _disk(self) -> _Pressure | None:
        context, gate = self._context, self._context.gate
        is_full, vetoes = gate.is_disk_full, gate.early_deletion_vetoes
        if is_full:
            names = " and ".join(gate.full_replicas) or context.config.replica_id
            state = f"the disk of {names} is full"
        elif vetoes and context.log.offset_end >= gate.limits.optional.offset:
            state = f"the disk of {' and '.join(gate.limits.optional.replicas)} is nearly full"
        else:
            return None
        if vetoes:
            state += f", and early deletion of old messages is turned off on {', '.join(vetoes)}"
        return _Pressure(Kind.DISK, Resource.STORED_BYTES, state, "sends", lambda _: is_full)

    def _limit(self, kind: Kind, resource: Resource, sends: str) -> _Pressure | None:
        usage = self._context.usage
        used, limit = usage.used(resource), usage.limit(resource)

        def is_short(topic: str) -> bool:
            typical = 1
            if resource is Resource.DELAYED_BYTES:
                count = usage.of(Resource.DELAYED_MESSAGES, topic)
                typical += usage.of(resource, topic) // max(1, count)
            return usage.shortage(resource, topic, typical) is not None

        if limit is None or not (
            used >= WARNING_SHARE * limit or is_short(usage.largest(resource) or "")
        ):
            return None
        state = f"{used / max(1, limit):.0%} of the limit of {amount_of(resource, limit)} is used"
        return _Pressure(kind, resource, state, sends, lambda topic: is_short(topic.name))

    async def _is_kept_share_known(self) -> bool:
        """Wait for this leader's first retention pass, if its result may be a finding."""
        context, usage = self._context, self._context.usage
        deadline_s = context.clock.monotonic() + FIRST_PASS_WAIT_S
        at_most, limit = usage.used(Resource.KEPT_BYTES), usage.limit(Resource.KEPT_BYTES) or 0
        while not context.gate.is_kept_measured and at_most > WARNING_SHARE * limit:
            if context.clock.monotonic() >= deadline_s:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    def _kept_share(self) -> _Pressure | None:
        gate, kept = self._context.gate, self._context.gate.kept_now()
        limit = max(0, int(SHARE * kept.usable_bytes))
        if not gate.is_kept_measured or kept.total_bytes <= WARNING_SHARE * limit:
            return None

        def refuses(topic: TopicConfig) -> bool:
            try:
                gate.check_kept_data(DELAYED, topic.name)
                gate.check_kept_data(TRANSACTIONS, topic.name)
            except DiskFullError:
                return True
            is_kept = policy_of(topic).keep_until_consumed
            return is_kept and not gate.accepts_kept_topic(topic.name, is_output=False)

        state = (
            f"messages and ids that must stay take {format_size(kept.total_bytes)}, "
            f"and the disk has room for {format_size(limit)} of them"
        )
        # If even an empty log would leave no room, other files have filled the disk.
        is_effect = gate.is_disk_full and not limit
        sends = "kept, delayed and transactional messages"
        return _Pressure(Kind.KEPT_DISK, Resource.KEPT_BYTES, state, sends, refuses, is_effect)

    async def _explain(self, pressure: _Pressure, viewer: Viewer) -> list[Finding]:
        """Say who holds the resource, and who is refused."""
        context, resource = self._context, pressure.resource
        held = Counter(context.usage.by_topic(resource))
        refused = [
            topic.name async for topic in sendable_topics(context) if pressure.refuses(topic)
        ]
        culprit, total = await self._culprit(held)
        own = [name async for name in paced(refused) if viewer.sees_topic(name)]
        own.sort(key=lambda name: -held[name])
        clauses, group = [pressure.state], ""
        is_named = bool(culprit) and viewer.sees_topic(culprit)
        if is_named:
            clause, group = await self._holding(culprit, resource, held[culprit], viewer)
            if viewer.sees_all and total > 2 * held[culprit]:
                clause += f"; {self._owner(culprit)} has {amount_of(resource, total)} in all"
            clauses.insert(0, clause)
        elif not own and not viewer.sees_all:
            return []
        if own:
            clauses.append(f"{pressure.sends} are refused in {some_topics(own)}")
        if culprit and not is_named:
            clauses.append("another user's topic holds the most, so tell an administrator")
        finding = Finding(
            kind=pressure.kind,
            level=Level.PROBLEM if refused else Level.WARNING,
            text="; ".join(clauses),
            topic=culprit if is_named else own[0] if culprit else "",
            group=group,
            is_effect=pressure.is_effect or (bool(culprit) and not is_named),
        )
        return [finding]

    async def _culprit(self, held: Counter[str]) -> tuple[str, int]:
        """Return the largest topic of the largest owner, and the total of that owner's topics."""
        totals, largest = Counter[str](), dict[str, str]()
        async for name in paced(held):
            owner = self._owner(name)
            totals[owner] += held[name]
            largest[owner] = max(largest.get(owner, name), name, key=held.__getitem__)
        return next(((largest[owner], total) for owner, total in totals.most_common(1)), ("", 0))

    def _owner(self, name: str) -> str:
        """Return the team of a topic or consumer group, or else the first word of its name."""
        if team := self._context.teams.owner(name):
            return f"team {team.name}"
        word = _FIRST_WORD.match(name)
        return f"the prefix {word[1].rstrip('0123456789') if word else name}"

    async def _holding(
        self, name: str, resource: Resource, amount: int, viewer: Viewer
    ) -> tuple[str, str]:
        """Describe what a topic holds and why. Also return the consumer group that pins it."""
        context, topic = self._context, self._context.store.topic(name)
        text = f"topic {name} holds {amount_of(resource, amount)}"
        if topic is not None and resource is Resource.DEDUP_IDS:
            window = format_duration(policy_of(topic).dedup_window_ms / 1000)
            return f"{text} and keeps new ones for {window}", ""
        if topic is None or resource not in (Resource.KEPT_BYTES, Resource.STORED_BYTES):
            return text, ""
        if 2 * context.usage.of(Resource.DELAYED_BYTES, name) > amount:
            return f"{text}, mostly in delayed messages", ""
        if name.startswith(DEAD_LETTER_PREFIX) and resource is Resource.KEPT_BYTES:
            text += " of dead letters, which wait for `dledger dlq replay` or `dledger dlq delete`"
            return text, name.removeprefix(DEAD_LETTER_PREFIX)
        if policy_of(topic).keep_until_consumed:
            consumption = await Consumption.load(context)
            pin = await find_pin(context, self._reader, consumption, topic, viewer)
            if pin.message_count and (
                resource is Resource.KEPT_BYTES or 2 * pin.size_bytes >= amount
            ):
                return f"{text}, {describe_pin(pin)}{subscribers_advice(topic)}", pin.group or ""
        for each in (Resource.TRANSACTIONS, Resource.DELAYED_MESSAGES):
            if count := context.usage.of(each, name):
                text += f", with {amount_of(each, count)}"
        return text, ""

    async def _names(
        self, kind: Kind, resource: Resource, sees: Callable[[str], bool]
    ) -> list[Finding]:
        """Report that the topics or the consumer groups are near their limit."""
        context, usage, is_topics = self._context, self._context.usage, kind is Kind.TOPICS
        used, limit = usage.used(resource), usage.limit(resource)
        if limit is None or used < WARNING_SHARE * limit:
            return []
        is_system = context.is_system_topic if is_topics else is_system_group
        by_owner: dict[str, list[str]] = {}
        async for name in paced(usage.by_topic(resource)):
            if not is_system(name):
                by_owner.setdefault(self._owner(name), []).append(name)
        owner, names = max(by_owner.items(), key=lambda each: len(each[1]), default=("", []))
        example = min(names) if names and sees(min(names)) else ""
        text = f"there are {amount_of(resource, used)}, and the limit is {limit:,}"
        if example:
            text = f"{owner} has {amount_of(resource, len(names))}, such as {example}; {text}"
        if is_full := used >= limit:
            text += "; new ones are refused"
        finding = Finding(
            kind=kind,
            level=Level.PROBLEM if is_full else Level.WARNING,
            text=text,
            topic=example if is_topics else "",
            group="" if is_topics else example,
            is_effect=bool(names) and not example,
        )
        return [finding] if is_full or example else []


async def sendable_topics(context: BrokerContext) -> AsyncIterator[TopicConfig]:
    """Yield the topics that producers send to, a few in each loop iteration."""
    async for topic in paced(context.store.topics.values()):
        if not (context.is_system_topic(topic.name) or topic.name.startswith(GROUP_TOPIC_PREFIXES)):
            yield topic
