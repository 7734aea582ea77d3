"""The requests with which a worker receives and settles the messages of one work queue."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.filters import subscribe
from dledger.client.consumer.pop_requests import (
    Popper,
    PopSource,
    is_permanent,
    subscribe_unfiltered,
)
from dledger.client.consumer.redelivery import BrokerRedelivery
from dledger.client.handler_validation import FailureLog
from dledger.client.hooks import EVERYWHERE, run_receive_hooks
from dledger.codes import RETRY_PREFIX
from dledger.errors import ConnectionLostError, DLedgerError, RouteNotFoundError
from dledger.message import ReceivedMessage, Rejection, validate_group

POP_MAX: Final = 256  # messages per request
_LEADER_WAIT_S: Final = 1.0


class QueueReceiver:
    """A worker's access to one work queue. Use on the event loop only.

    Args:
        session: Shared by all queues of the process, so that they share its connections.
        queue: The name of the queue's topic and consumer group.
        other_topics: Further topics to receive from, each with a tag expression.
        may_block: Ask brokers to extend the leases while this process is connected but blocked.
    """

    def __init__(
        self,
        session: ClientSession,
        queue: str,
        other_topics: Mapping[str, str] | None = None,
        *,
        may_block: bool = False,
    ) -> None:
        validate_group(queue)
        self.group = queue
        self._session = session
        self._popper = Popper(session, queue, may_block=may_block)
        self._failures = FailureLog(queue)
        self._subscriptions = {
            topic: subscribe(topic, expression, 0)
            for topic, expression in {queue: "*", **(other_topics or {})}.items()
        }
        # Replayed dead letters arrive in the retry topic.
        self._subscriptions[RETRY_PREFIX + queue] = subscribe_unfiltered(RETRY_PREFIX + queue, 0)

    def __repr__(self) -> str:
        return f"<QueueReceiver {self.group}>"

    @property
    def topics(self) -> list[str]:
        """The topics that hold the queue's messages. Some may not exist."""
        return list(self._subscriptions)

    async def sources(self) -> list[PopSource]:
        """Return the pairs of topic and broker group that hold the queue's messages."""
        found = []
        for topic in self._subscriptions:
            try:
                route = await self._session.route(topic)
            except RouteNotFoundError:
                continue
            names = sorted({queue.broker_name for queue in route.subscribe_queues})
            found += [PopSource(topic, name) for name in names]
        return found

    async def check_access(self) -> None:
        """Raise the error of a broker that permanently refuses this worker; ignore other errors."""
        deadline = asyncio.get_running_loop().time() + _LEADER_WAIT_S
        try:
            for source in (await self.sources())[:1]:
                await self._session.leader(source.broker_name, deadline)
                await self.wait(source, 0)
        except DLedgerError as error:
            if is_permanent(error):
                raise

    async def wait(self, source: PopSource, wait_s: float) -> bool:
        """Long-poll without taking a message; return whether one is available."""
        return await self._popper.wait(source, self._subscriptions[source.topic], wait_s)

    async def pop(self, source: PopSource, count: int, lease_s: float) -> list[ReceivedMessage]:
        """Receive up to `count` messages without waiting, hiding them from others for `lease_s`."""
        messages = await self._popper.pop(
            source,
            self._subscriptions[source.topic],
            count_max=min(count, POP_MAX),
            invisible_ms=round(lease_s * 1000),
            from_newest=False,
            wait_s=0,
            timeout_s=_LEADER_WAIT_S,
        )
        return self._passing_hooks(messages) if messages and EVERYWHERE.handle else messages

    def _passing_hooks(self, messages: list[ReceivedMessage]) -> list[ReceivedMessage]:
        """Return the messages that pass the process-wide hooks; the others are redelivered."""
        passed = []
        hooks, client_id = tuple(EVERYWHERE.handle), self._session.client_id
        for message, error in run_receive_hooks(hooks, messages, self.group, client_id):
            if error is None:
                passed.append(message)
            else:
                self._failures.record(message, error)
        return passed

    async def ack(self, message: ReceivedMessage) -> None:
        """Acknowledge a message."""
        await self._popper.ack(message)

    async def ack_all(
        self, messages: Sequence[ReceivedMessage], *, patience_s: float = 0.0
    ) -> list[DLedgerError | None]:
        """Acknowledge several messages; return the error, or `None`, for each."""
        return await self._popper.ack_all(messages, patience_s)

    async def change_invisible_duration(self, message: ReceivedMessage, seconds: float) -> None:
        """Set the remaining duration of a message's lease."""
        await self._popper.change(message, round(seconds * 1000))

    async def release(self, message: ReceivedMessage, delay_s: float = 0.0) -> bool:
        """Return a message without counting its delivery; return False if the broker cannot."""
        return await self._popper.release(message, round(delay_s * 1000))

    async def reject(self, message: ReceivedMessage, reason: str = "") -> None:
        """Move a message to the dead-letter queue."""
        broker_name = self._popper.broker_of(message)
        timeout_s = self._session.config.operation_timeout_s
        redelivery = BrokerRedelivery(
            self._session, self.group, reconsume_max=None, timeout_s=timeout_s
        )
        rejection = Rejection(dead_letter=True, reason=reason)
        if not await redelivery.send_back(message, broker_name, rejection):
            raise ConnectionLostError(
                f"broker group {broker_name} did not confirm the dead letter; the message "
                "will be redelivered"
            )
        await self._popper.ack(message)
