"""Messages of 100 bytes with random keys: as cheaply as possible, or at a steady rate."""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass

from dledger import AsyncProducer, Message
from dledger.codes import RequestCode
from dledger.errors import DLedgerError
from dledger.message.batch import encode_batch_element
from dledger.remoting.client import ClientConfig, RemotingClient

BODY = bytes(100)
RATE = 2000
BURST = 20
WINDOW = 4
RETRY_S = 0.2
_ID_BYTES = 16
_ID = b"?" * 2 * _ID_BYTES
_BEFORE_ID, _, _AFTER_ID = encode_batch_element(BODY, b"UNIQ_KEY\x01%s\x02" % _ID).partition(_ID)


def random_batch(count: int) -> bytes:
    """Return the body of a batch send. Each message has a random id, which is indexed like a key.

    The messages have no other key, because a broker stores uniform batches several times faster.
    """
    ids = os.urandom(count * _ID_BYTES).hex(" ", _ID_BYTES).encode().split()
    return _BEFORE_ID + (_AFTER_ID + _BEFORE_ID).join(ids) + _AFTER_ID


@dataclass
class Filled:
    """The result of `fill`.

    Attributes:
        count: The number of acknowledged messages.
        longest_pause_s: The longest time without an acknowledgement.
        last_error: The reason for the last failed send, if any.
    """

    count: int = 0
    longest_pause_s: float = 0.0
    last_error: str = ""


async def fill(
    addresses: Sequence[str],
    queues: Sequence[tuple[str, int]],
    count: int,
    *,
    batch: int = 500,
    timeout_s: float = 60.0,
) -> Filled:
    """Send batches until `count` messages are acknowledged, or none was for `timeout_s`.

    Args:
        addresses: The replicas. After a failed send, the next one is used.
        queues: The (topic, queue id) pairs, which are used in turn.
        count: The number of messages, which is rounded up to whole batches.
        batch: Messages per request.
        timeout_s: The longest time without an acknowledgement.
    """
    client, filled = RemotingClient(ClientConfig()), Filled()
    targets = itertools.islice(itertools.cycle(queues), -(-count // batch))
    acknowledged_at = time.monotonic()

    async def send(address: str, topic: str, queue_id: int) -> bool:
        header = {"a": "bench", "b": topic, "c": "TBW102", "d": 1, "e": queue_id, "m": "true"}
        header |= {"f": 0, "g": 0, "h": 0}
        code, body = RequestCode.SEND_BATCH_MESSAGE, random_batch(batch)
        try:
            response = await client.request(address, code, header, body, timeout_s=timeout_s)
        except DLedgerError as error:
            filled.last_error = str(error)
            return False
        if response.code:
            filled.last_error = str(response.remark)
        return not response.code

    async def send_in_sequence() -> None:
        nonlocal acknowledged_at
        replicas = itertools.cycle(addresses)
        address = next(replicas)
        for target in targets:
            while not await send(address, *target):
                if time.monotonic() - acknowledged_at > timeout_s:
                    filled.longest_pause_s = time.monotonic() - acknowledged_at
                    return
                address = next(replicas)
                await asyncio.sleep(RETRY_S)
            filled.count += batch
            filled.longest_pause_s = max(filled.longest_pause_s, time.monotonic() - acknowledged_at)
            acknowledged_at = time.monotonic()

    try:
        await asyncio.gather(*(send_in_sequence() for _ in range(WINDOW)))
    finally:
        await client.close()
    return filled


async def send_steadily(nameserver: str, topic: str, count: int) -> list[float]:
    """Send `RATE` messages a second with the standard producer. Return each burst's seconds."""
    latencies_s = []
    async with AsyncProducer("bench", nameserver=nameserver) as producer:
        await producer.send(Message(topic, BODY))  # connect
        began = time.monotonic()
        for sent in range(0, count, BURST):
            await asyncio.sleep(began + sent / RATE - time.monotonic())
            messages = [Message(topic, BODY, keys=[os.urandom(16).hex()]) for _ in range(BURST)]
            sent_at = time.monotonic()
            await asyncio.gather(*map(producer.send, messages))
            latencies_s.append(time.monotonic() - sent_at)
    return latencies_s
