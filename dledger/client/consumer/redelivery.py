"""What happens to a message whose handler failed.

It goes back to the broker, which delivers it to the group again after a delay that grows with
every failure, and puts it among the dead letters after the last one. Where that cannot be (nobody
answers, a broadcasting consumer, or by choice), it stays in the consumer's window and is offered
to the handler again later: the group's offset does not move past it, so a crash loses nothing.

In order it always stays, for it would lose its place elsewhere. Only after its last failure it goes
to the broker, as a dead letter, and lets those behind it pass.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import msgspec

from dledger.client.admin.consumer_groups import group_config
from dledger.client.cluster.session import ClientSession
from dledger.client.retry import backoff_s
from dledger.client.tasks import TaskSet
from dledger.codes import DELAY_LEVELS_MS, RETRY_PREFIX, RequestCode
from dledger.errors import BrokerResponseError, DLedgerError
from dledger.message import Property, ReceivedMessage, Rejection, encode_properties
from dledger.model import GroupConfig
from dledger.remoting.headers import ConsumerSendBackHeader, SendMessageHeaderV2

logger = logging.getLogger(__name__)

_REASON_LENGTH_MAX = 512
_FIRST_LEVEL = 3  # of the delays after failures, as brokers choose them
_ASK_S = 1.0
_IS_GONE = "look message by offset failed"  # in the words of all brokers


class LocalRedelivery:
    """Offers failed messages again, after pauses that double up to a limit."""

    def __init__(self, first_s: float, most_s: float) -> None:
        self._first_s = first_s
        self._most_s = most_s

    def failed(self, message: ReceivedMessage) -> float:
        """Counts a failure in the message; returns the seconds until it comes again."""
        message.reconsume_times += 1
        return backoff_s(message.reconsume_times, self._first_s, self._most_s)


class BrokerRedelivery:
    """Hands failed messages back to the broker they came from."""

    def __init__(
        self,
        session: ClientSession,
        group: str,
        *,
        reconsume_max: int | None,
        timeout_s: float,
        ordered: bool = False,
    ) -> None:
        """Prepares it.

        Args:
            session: Speaks with the brokers.
            group: The consumer group.
            reconsume_max: How often a message may come again; None: as the group says.
            timeout_s: Limit of handing one back.
            ordered: Only what is dead is handed back.
        """
        self._session = session
        self._group = group
        self._reconsume_max = reconsume_max
        self._timeout_s = timeout_s
        self._ordered = ordered
        self._tasks = TaskSet()

    def spawn(
        self,
        message: ReceivedMessage,
        broker_name: str,
        rejection: Rejection,
        *,
        taken: Callable[[], None],
        kept: Callable[[], None],
    ) -> None:
        """Hands a message back in the background; calls `taken` or `kept` once. Loop only."""

        async def work() -> None:
            is_taken = False
            try:
                verdict = rejection
                if self._ordered and not rejection.dead_letter:
                    is_dead = await self._has_failed_for_good(message, broker_name)
                    verdict = msgspec.structs.replace(rejection, dead_letter=is_dead)
                if verdict.dead_letter or not self._ordered:
                    is_taken = await self.send_back(message, broker_name, verdict)
            finally:
                (taken if is_taken else kept)()

        self._tasks.spawn(work(), f"send back {self._group}")

    async def drain(self, timeout_s: float) -> None:
        """Waits for what is being handed back."""
        await self._tasks.drain(timeout_s)

    async def _has_failed_for_good(self, message: ReceivedMessage, broker_name: str) -> bool:
        """Whether a message that has failed once more may not come again."""
        limit = self._reconsume_max
        if limit is None:
            if not self._session.has_leader(broker_name):
                return False
            try:
                config = await group_config(
                    self._session, broker_name, self._group, timeout_s=_ASK_S
                )
            except DLedgerError as error:
                logger.info("maximum of retries not known group=%s error=%s", self._group, error)
                return False
            limit = GroupConfig(name=self._group).retry_max if config is None else config.retry_max
        return 0 <= limit <= message.reconsume_times

    async def send_back(
        self, message: ReceivedMessage, broker_name: str, rejection: Rejection
    ) -> bool:
        """Hands a message back; returns whether the broker has it.

        After `False` it may have it all the same, and the message come twice.

        Durability: after `True` it is committed on a majority where it waits.
        """
        header = ConsumerSendBackHeader(
            physical_offset=message.physical_offset,
            group=self._group,
            delay_level=delay_level(rejection),
            origin_message_id=message.offset_message_id,
            origin_topic=message.properties.get(Property.RETRY_TOPIC, message.topic),
            max_reconsume_times=self._reconsume_max,
            # Half a character, as a cut text may have it, cannot travel.
            reason=rejection.reason[:_REASON_LENGTH_MAX].encode(errors="replace").decode(),
            delay_ms=None if rejection.dead_letter else rejection.delay_ms,
        )
        try:
            await self._session.call_leader(
                broker_name,
                RequestCode.CONSUMER_SEND_MESSAGE_BACK,
                header,
                timeout_s=self._timeout_s,
            )
        except DLedgerError as error:
            if isinstance(error, BrokerResponseError) and _IS_GONE in error.remark:
                return await self._send_copy(message, broker_name, rejection)
            logger.warning(
                "message not handed back id=%s broker=%s error=%s",
                message.message_id,
                broker_name,
                error,
            )
            return False
        return True

    async def _send_copy(
        self, message: ReceivedMessage, broker_name: str, rejection: Rejection
    ) -> bool:
        """Sends a message to be retried that the broker does not hold any more.

        Brokers make a dead letter of what has failed more often than it may.
        """
        level = delay_level(rejection) or _FIRST_LEVEL + message.reconsume_times
        properties = {
            Property.RETRY_TOPIC: message.topic,
            Property.ORIGIN_MESSAGE_ID: message.offset_message_id,
            **message.properties,
            Property.DELAY: str(max(1, min(level, len(DELAY_LEVELS_MS)))),
        }
        header = SendMessageHeaderV2(
            producer_group=self._group,
            topic=RETRY_PREFIX + self._group,
            queue_id=0,
            born_timestamp_ms=message.born_timestamp_ms,
            flag=message.flag,
            properties=encode_properties(properties).decode(),
            reconsume_times=message.reconsume_times + 1,
            max_reconsume_times=0 if rejection.dead_letter else self._reconsume_max,
        )
        code = RequestCode.SEND_MESSAGE_V2
        try:
            await self._session.call_leader(
                broker_name, code, header, message.body, timeout_s=self._timeout_s
            )
        except DLedgerError as error:
            logger.warning("no copy to retry id=%s error=%s", message.message_id, error)
            return False
        return True


def delay_level(rejection: Rejection) -> int:
    """Returns what a broker that knows only levels should do: the next level that is not shorter.

    0 lets the broker choose, -1 is the dead letters.
    """
    if rejection.dead_letter:
        return -1
    if rejection.delay_ms is None:
        return 0
    levels = [n for n, ms in enumerate(DELAY_LEVELS_MS, 1) if ms >= rejection.delay_ms]
    return levels[0] if levels else len(DELAY_LEVELS_MS)
