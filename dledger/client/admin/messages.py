"""The part of the admin client that finds messages."""

from __future__ import annotations

from dledger.client.admin.requests import Asking
from dledger.client.consumer.decompression import decode_messages, open_body
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    NotFoundError,
    NotPermittedError,
)
from dledger.message import (
    ReceivedMessage,
    decode_stored,
    parse_offset_message_id,
)
from dledger.remoting.headers import (
    QueryMessageHeader,
    ViewMessageHeader,
)


class MessageAdmin(Asking):
    """Finds messages by their ids and keys."""

    async def message(self, message_id: str, topic: str | None = None) -> ReceivedMessage:
        """Returns one message by either of its ids.

        The two kinds look alike: an offset message id is tried first; a unique key needs the
        topic.

        Raises:
            NotFoundError: (definite) There is no such message.
            NotPermittedError: (definite) This user may not read it.
            InvalidParameterError: (definite) Not an id.
        """
        found = await self._view(message_id)
        if found is not None:
            return found
        if topic:
            copies = await self.messages_by_key(topic, message_id, unique=True, count_max=1)
            if copies:
                return copies[0]
        raise NotFoundError(
            f"no message {message_id}" + ("" if topic else "; a unique key needs its topic")
        )

    async def messages_by_key(
        self,
        topic: str,
        key: str,
        *,
        unique: bool = False,
        count_max: int = 64,
        begin_ms: int = 0,
        end_ms: int = 2**63 - 1,
    ) -> list[ReceivedMessage]:
        """Returns messages of a topic that have a key, oldest first.

        Args:
            topic: The topic.
            key: One of the keys given when sending, or the unique key.
            unique: `key` is a unique key; duplicates of a send share it.
            count_max: At most so many of each broker group.
            begin_ms, end_ms: Only those stored in this time.
        """
        route = await self._session.route(topic, refresh=True)
        header = QueryMessageHeader(
            topic=topic,
            key=key,
            count_max=count_max,
            begin_timestamp_ms=begin_ms,
            end_timestamp_ms=end_ms,
            is_unique_key=unique,
        )
        found: list[ReceivedMessage] = []
        for name in sorted(route.groups):
            try:
                response = await self._session.call_leader(name, RequestCode.QUERY_MESSAGE, header)
            except BrokerResponseError as error:
                if error.code != ResponseCode.QUERY_NOT_FOUND:
                    raise
                continue
            found += decode_messages(response.body, name)
        # Index entries are hashes at some brokers: only the message itself tells.
        matching = [
            message
            for message in found
            if message.topic == topic
            and (message.unique_key == key if unique else key in message.keys)
        ]
        return sorted(matching, key=lambda message: message.store_timestamp_ms)

    async def _view(self, message_id: str) -> ReceivedMessage | None:
        """Looks for an offset message id at the replicas that could hold it.

        The replica that stored the message may be gone; its peers hold the same bytes at the same
        place. An answer counts only if the message found has this very id.

        Raises:
            NotPermittedError: (definite) It may be there, but this user may not read it.
        """
        ip, port, offset = parse_offset_message_id(message_id)
        embedded = f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"
        header = ViewMessageHeader(physical_offset=offset)
        refusal: NotPermittedError | None = None
        groups = list((await self._session.cluster_info()).brokers.values())
        own = [data for data in groups if embedded in data.addresses.values()]
        for data in own or groups:
            addresses = sorted(data.addresses.values(), key=lambda name: (name != embedded, name))
            for address in addresses:
                try:
                    response = await self._call_address(
                        address, RequestCode.VIEW_MESSAGE_BY_ID, header
                    )
                    message = decode_stored(
                        response.body, broker_name=data.broker_name, decompress=False
                    )
                except NotPermittedError as error:
                    refusal = error
                    continue
                except DLedgerError:
                    continue
                if message.offset_message_id == message_id.upper():
                    open_body(message)
                    return message
        if refusal is not None:
            raise refusal
        return None
