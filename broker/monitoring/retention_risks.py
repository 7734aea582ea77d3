"""Handler for GET_RETENTION_RISKS (dledger extension): warnings before retention loses messages."""

from __future__ import annotations

from typing import Final

from broker import system_topics
from broker.access.permissions import checks
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.retention_policy import policy_of
from broker.monitoring.findings import Source
from broker.monitoring.viewer import Viewer
from broker.reading.message_reader import MessageReader
from broker.replicated.pop_table import queue_key, queue_row, runs_by_time, valid_cursor
from broker.replicated.unfinished_jobs import ABANDONED_MS
from broker.scheduling.time_slices import paced
from broker.topics.consumption import Consumption
from dledger.codes import EXT_LOSSES_ONLY, REPLAY_GROUP
from dledger.codes import RequestCode as Code
from dledger.findings import Kind, Level
from dledger.model import TopicConfig
from dledger.remoting.bodies.backlogs import PendingLoss, RetentionRisks, encode_retention_risks
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.retention import HOUR_MS

SHOWN_MAX: Final = 20


def retention_ms(context: BrokerContext, topic: TopicConfig) -> int:
    """Return the age at which a topic's messages may be deleted."""
    return policy_of(topic).retention_ms or int(context.config.store.retention_hours * HOUR_MS)


class RetentionRiskHandlers:
    """Handler that reports which consumer groups will lose messages, and when."""

    def __init__(self, context: BrokerContext, reader: MessageReader, findings: Source) -> None:
        """`findings` supplies the refusals for tools that do not know GET_FINDINGS."""
        self._context = context
        self._reader = reader
        self._findings = findings

    @handles(
        Code.GET_RETENTION_RISKS,
        at=HandledBy.LEADER,
        requires=[checks("lists the topics that the user may see")],
    )
    async def risks(self, connection: Connection, command: Command) -> None:
        """Report pending losses and the topics that refuse sends.

        The header field `topic` limits the losses to one topic.
        """
        topics, only = self._context.store.topics, command.ext.get("topic")
        consumption = await Consumption.load(self._context)
        viewer = Viewer(self._context, command)
        losses: list[PendingLoss] = []
        async for topic in paced(each for each in topics.values() if only in (None, each.name)):
            is_visible = viewer.sees_topic(topic.name)
            async for group in paced(consumption.groups_of(topic.name) if is_visible else ()):
                loss = self._loss(consumption, topic, group)
                if (
                    loss is not None
                    and loss.left_ms < loss.age_ms
                    and (group == REPLAY_GROUP or viewer.sees_group(group))
                ):
                    losses.append(loss)
        losses.sort(key=lambda loss: (loss.left_ms, loss.topic, loss.group))
        # Clients ask about one topic to probe for features, before each change of its policy.
        found = [] if only or EXT_LOSSES_ONLY in command.ext else await self._findings(viewer)
        refusals = [f.text for f in found if f.check == Kind.RETENTION and f.level is Level.PROBLEM]
        risks = RetentionRisks(
            losses=losses[:SHOWN_MAX], loss_count=len(losses), refusals=refusals[:SHOWN_MAX]
        )
        connection.reply(command, body=encode_retention_risks(risks))

    def _loss(self, consumption: Consumption, topic: TopicConfig, group: str) -> PendingLoss | None:
        """Return a group's unconsumed messages that are not kept for it, or None."""
        is_kept = policy_of(topic).keep_until_consumed
        if is_kept and not system_topics.is_dead_letter_topic(topic.name):
            return None
        count, times = 0, []
        for queue_id in range(topic.read_queue_count):
            start = self._first_at_risk(consumption, group, topic, queue_id)
            stop = self._context.store.queue_bounds(topic.topic_id, queue_id)[1]
            if is_kept:  # only the dead letters beyond the limit are at risk
                stop = consumption.first_unconsumed(topic, queue_id).offset
            if start < stop:
                count += stop - start
                times.append(self._times(topic, queue_id, start))
        if not times:
            return None
        left_ms, age_ms = min(times)
        return PendingLoss(
            topic=topic.name, group=group, count=count, age_ms=age_ms, left_ms=left_ms
        )

    def _first_at_risk(
        self, consumption: Consumption, group: str, topic: TopicConfig, queue_id: int
    ) -> int:
        """Return a group's position, but past its jobs unless one is halfway to being abandoned."""
        context, start = self._context, consumption.position(group, topic, queue_id)
        rows, key = context.store.rows, queue_key(group, topic.topic_id, queue_id)
        since_ms = context.group_clock.now_ms() - ABANDONED_MS // 2
        if any(until_ms >= since_ms for until_ms, _ in runs_by_time(rows, key, 1)):
            committed = context.store.consumer_offset(group, topic.name, queue_id) or 0
            return max(start, valid_cursor(queue_row(rows, key), committed))
        return start

    def _times(self, topic: TopicConfig, queue_id: int, offset: int) -> tuple[int, int]:
        """Return a message's remaining time and its age.

        Under `store.retention_bytes`, assume that the log keeps growing as it has since then.
        """
        context = self._context
        stored_ms = self._reader.store_timestamp(topic.topic_id, queue_id, offset)
        age_ms = max(1, context.clock.wall_ms() - stored_ms) if stored_ms else 1  # or irreparable
        life_ms = retention_ms(context, topic)
        if bytes_max := context.config.store.retention_bytes:
            [unit] = context.store.read_units(topic.topic_id, queue_id, offset, 1)
            counted_bytes = context.log.size_bytes - context.gate.uncounted_bytes
            grown_bytes = max(1, min(counted_bytes, context.log.offset_end - unit.physical_offset))
            life_ms = min(life_ms, age_ms * bytes_max // grown_bytes)
        return max(0, life_ms - age_ms), age_ms
