"""K23: the pipeline of W9 as it would be written without deduplication ids and ack-and-send."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

import msgspec

from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.message import Message, ReceivedMessage
from dledger.outbox.rows import Row


def decode_without_id(row: Row) -> Message:
    """Return the message of an outbox row without its deduplication id."""
    return msgspec.msgpack.decode(row.message, type=Message)


@contextmanager
def planted(plant: str, producer: AsyncProducer | None = None) -> Iterator[None]:
    """For K23, make relays omit the ids, and consumers send with `producer` before they ack."""

    async def send_then_ack(
        consumer: Any, message: ReceivedMessage, outputs: Sequence[Message]
    ) -> None:
        for output in outputs if producer is not None else ():
            await producer.send(output)  # type: ignore[union-attr]
        if isinstance(consumer, AsyncSimpleConsumer):
            await consumer.ack(message)

    with ExitStack() as stack:
        if plant == "K23":
            stack.enter_context(mock.patch.object(Row, "decode", decode_without_id))
            for kind in (AsyncPushConsumer, AsyncSimpleConsumer):
                stack.enter_context(mock.patch.object(kind, "ack_and_send", send_then_ack))
        yield
