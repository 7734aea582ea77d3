"""Deliberately faulty client components."""

from __future__ import annotations

import asyncio

from dledger.client.consumer.delivery_queue import Delivery
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from jepsen_tests.history import Append, BatchAppend, Record, Status
from jepsen_tests.workloads.group_member import Member
from jepsen_tests.workloads.recorder import Recorder


class CommitsFirst(Member):
    """K13: a consumer that acknowledges and commits a message before processing it."""

    async def process(self, consumer: AsyncPushConsumer, name: str, delivery: Delivery) -> None:
        """Acknowledge the message, then process it."""
        value = self.record_delivered(name, delivery)
        consumer.reader.deliveries.finish(delivery)
        if delivery.message.queue_offset % 64 == 0:
            await consumer.commit()
        await asyncio.sleep(0.002)
        self.record_done(name, delivery, value, is_done=True)


class CallsUnknownFailed(Recorder):
    """K12: a client that reports a timeout as a definite failure."""

    def note(self, kind: str, status: Status, record: Record) -> None:
        """Record an unknown outcome as a failure."""
        if status == "info" and isinstance(record, Append | BatchAppend):
            record.status = status = "fail"
        super().note(kind, status, record)


def recorder_class(plant: str) -> type[Recorder]:
    """Return the history recorder class for the given planted fault."""
    return CallsUnknownFailed if plant == "K12" else Recorder


def member_class(plant: str) -> type[Member]:
    """Return the consumer group member class for the given planted fault."""
    return CommitsFirst if plant == "K13" else Member
