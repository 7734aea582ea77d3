"""PULL_MESSAGE requests and the choice of the replica that serves them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.filters import MATCH_ALL, Subscription
from dledger.client.results import PullResult
from dledger.codes import EXT_UNFINISHED, PullFlag, RequestCode, ResponseCode
from dledger.errors import (
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    RemoteProtocolError,
    RequestTimeoutError,
)
from dledger.message import ReceivedMessage, decode_stored_batch
from dledger.model import MessageQueue, PullStatus
from dledger.offset_history import RESET_REMARK, SKIP_REMARK
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import response_error
from dledger.remoting.headers import PullMessageHeader, PullMessageResponse, to_ext

logger = logging.getLogger(__name__)

_STATUS = {
    int(ResponseCode.SUCCESS): PullStatus.FOUND,
    int(ResponseCode.PULL_NOT_FOUND): PullStatus.NO_NEW_MESSAGE,
    int(ResponseCode.PULL_RETRY_IMMEDIATELY): PullStatus.NO_MATCHED_MESSAGE,
    int(ResponseCode.PULL_OFFSET_MOVED): PullStatus.OFFSET_ILLEGAL,
}
_FLAGS = int(PullFlag.SUSPEND | PullFlag.SUBSCRIPTION)
_GRACE_S = 5.0  # added to the broker's long-poll timeout
_MATCH_WAIT_S = 5.0  # for a filter's first match, which may be in another queue


class ResetResult(PullResult, frozen=True):
    """The result of a pull after a reset moved the group to `next_offset`."""


class SkipResult(ResetResult, frozen=True):
    """The result of a pull after an operator skipped the message before `next_offset`."""


_MOVES: dict[str | None, type[PullResult]] = {RESET_REMARK: ResetResult, SKIP_REMARK: SkipResult}


class Puller:
    """The sender of one consumer group's pull requests.

    Any replica can serve a pull, since replicas expose only committed messages. The leader is
    preferred. While it is unreachable, pulls go to another replica, so consumption continues during
    an election.
    """

    def __init__(self, session: ClientSession, group: str) -> None:
        self._session = session
        self._group = group
        self._suggested: dict[MessageQueue, int] = {}
        self._has_matched: dict[str, bool] = {}  # by topic, once a pull has passed any message

    async def pull(
        self,
        queue: MessageQueue,
        offset: int,
        subscription: Subscription,
        *,
        count_max: int,
        bytes_max: int,
        suspend_s: float,
        has_unfinished: bool = False,
        epoch: int | None = None,
        committed: Callable[[], int | None] = lambda: None,
    ) -> PullResult:
        """Pull messages from a queue, leaving compressed bodies compressed.

        Args:
            queue: The queue to read.
            offset: The first offset to return.
            subscription: The filter.
            count_max, bytes_max: Limits of the response. The first message may exceed `bytes_max`.
            suspend_s: The long-poll timeout; 0 returns immediately.
            has_unfinished: Whether earlier messages are still unprocessed. If so, the broker
                reports an offset reset even if its target equals `offset`, because the reset
                invalidates those messages.
            epoch: The offset epoch at which the member started. The broker reports a later reset
                even if another member has followed it.
            committed: Returns this member's last committed offset, if it is certain. The pull
                repeats it, in case a delayed commit of the previous owner has overwritten it.

        Raises:
            BrokerResponseError: The topic or queue does not exist, or permission is denied.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: There was no response. A
                retry goes to another replica.
        """
        header = PullMessageHeader(
            consumer_group=self._group,
            topic=queue.topic,
            queue_id=queue.queue_id,
            queue_offset=offset,
            message_count_max=count_max,
            sys_flag=_FLAGS if suspend_s > 0 else int(PullFlag.SUBSCRIPTION),
            suspend_timeout_ms=int(suspend_s * 1000),
            sub_version=subscription.version,
            subscription=subscription.expression,
            expression_type=subscription.expression_type,
            bytes_max=bytes_max,
            offset_epoch=epoch,
            has_own_start=epoch is None or None,
        )
        address = await self._address(queue)
        # Send the offset only on the connection that carries commits. On any other, it could arrive
        # after a newer commit.
        known = committed()
        if known is not None and address == self._session.known_leader(queue.broker_name):
            header.sys_flag |= int(PullFlag.COMMIT_OFFSET)
            header.commit_offset = known
        ext = to_ext(header)
        if has_unfinished:
            ext[EXT_UNFINISHED] = "1"
        try:
            response = await self._session.long_poll(
                queue.broker_name,
                address,
                RequestCode.PULL_MESSAGE,
                ext,
                timeout_s=suspend_s + _GRACE_S,
            )
        except (ConnectFailedError, ConnectionLostError, RequestTimeoutError) as error:
            self._session.record_failure(queue.broker_name, address, error)
            self._session.seek_leader(queue.broker_name)
            self._suggested.pop(queue, None)
            raise
        return self._result(response, address, queue, offset, subscription)

    def _result(
        self,
        response: Command,
        address: str,
        queue: MessageQueue,
        offset: int,
        subscription: Subscription,
    ) -> PullResult:
        """Decode a pull response, and remember which replica it suggests for the next pull."""
        status = _STATUS.get(response.code)
        if status is None:
            raise response_error(response, address)
        bounds = response.header(PullMessageResponse)
        self._suggested[queue] = bounds.suggest_which_broker_id
        messages: list[ReceivedMessage] = []
        packed: list[ReceivedMessage] = []
        if status is PullStatus.FOUND:
            messages = _decode(response.body, queue, offset, subscription, packed)
            if bounds.next_begin_offset <= offset:
                raise RemoteProtocolError(
                    f"pull of {queue} at offset {offset} returned messages but did "
                    f"not advance: next offset {bounds.next_begin_offset}"
                )
        if messages:
            self._has_matched[queue.topic] = True
        elif (
            queue.topic not in self._has_matched
            and subscription.expression != MATCH_ALL
            and status is not PullStatus.OFFSET_ILLEGAL
            and bounds.next_begin_offset > offset
        ):
            self._has_matched[queue.topic] = False
            asyncio.get_running_loop().call_later(_MATCH_WAIT_S, self._check_filter, subscription)
        return _MOVES.get(response.remark, PullResult)(
            status,
            messages,
            bounds.next_begin_offset,
            bounds.offset_min,
            bounds.offset_max,
            bounds.suggest_which_broker_id,
            bool(packed),
        )

    def _check_filter(self, subscription: Subscription) -> None:
        if not self._has_matched[subscription.topic]:
            logger.warning(
                "the filter has skipped every message so far; check it, and join tags with ||: "
                "group=%s topic=%s filter=%r",
                *(self._group, subscription.topic, subscription.expression),
            )

    async def _address(self, queue: MessageQueue) -> str:
        name = queue.broker_name
        leader_state = self._session.routes.leader_state(name)
        suggested = self._suggested.get(queue, 0)
        if suggested:
            route = self._session.routes.route(queue.topic)
            group = route.groups.get(name, {}) if route is not None else {}
            if suggested in group:
                return group[suggested]
        if leader_state.leader is not None:
            return leader_state.leader
        reachable = leader_state.reachable(self._session.now_ms())
        if reachable:
            return reachable[0]
        if not leader_state.addresses:
            await self._session.route(queue.topic, refresh=True)
        try:
            loop = asyncio.get_running_loop()
            return await self._session.leader(name, loop.time() + 1.0)
        except DLedgerError:
            if leader_state.addresses:
                return leader_state.addresses[0]
            raise


def _decode(
    body: bytes,
    queue: MessageQueue,
    offset: int,
    subscription: Subscription,
    packed: list[ReceivedMessage],
) -> list[ReceivedMessage]:
    """Decode messages, dropping those before `offset` and those with another tag."""
    messages = decode_stored_batch(body, broker_name=queue.broker_name, packed=packed)
    if subscription.tags:
        messages = [message for message in messages if subscription.matches(message.tags)]
    if messages and messages[0].queue_offset >= offset:
        return messages
    return [message for message in messages if message.queue_offset >= offset]
