"""Conversions of half messages, which are transactional messages not yet committed.

A half message becomes a committed message, an abandoned message, or the body of a request that asks
the producer for the outcome. No I/O.
"""

from __future__ import annotations

from broker.messages.copies import free_property_space
from broker.messages.delays import is_delayed
from dledger.codes import MessageFlag
from dledger.errors import MessageRejectedError, RemoteProtocolError
from dledger.message import (
    Property,
    ReceivedMessage,
    decode_properties,
    decode_stored,
    encode_properties,
    encode_stored,
    pack_host,
)

TRANSACTION_BITS = int(MessageFlag.TRANSACTION_ROLLBACK)
_PREPARED = int(MessageFlag.TRANSACTION_PREPARED)
_COMMIT = int(MessageFlag.TRANSACTION_COMMIT)
_NUMBER_MAX = 10**9


def is_half(sys_flag: int, properties: str) -> bool:
    """Return whether a sent message is a half message: transactional and not yet committed."""
    if sys_flag & TRANSACTION_BITS == _PREPARED:
        return True
    name = Property.TRANSACTION_PREPARED
    if f"{name}\x01" not in properties:
        return False
    return decode_properties(properties.encode("utf-8", "replace")).get(name, "").lower() == "true"


def half_properties(
    properties: str, *, topic: str, queue_id: int, producer_group: str, opener: str = ""
) -> tuple[str, str, float | None]:
    """Add the broker's properties to those of a half message sent by a client.

    `opener` is the name of the sending user, if there is one.

    Returns:
        The properties, the producer group that may end the transaction, and the seconds until the
        first check (None if the message does not specify them).

    Raises:
        MessageRejectedError: The immunity time is invalid, or the message is also delayed.
    """
    raw = properties.encode("utf-8", "replace")
    if is_delayed(raw):
        # RocketMQ's Java client silently removes the delay level. Its broker delays the half
        # message itself, which then never reaches a consumer (apache/rocketmq #1540, #9923).
        raise MessageRejectedError("a transactional message cannot be delayed")
    values = decode_properties(raw)
    values[Property.REAL_TOPIC] = topic
    values[Property.REAL_QUEUE_ID] = str(queue_id)
    values[Property.TRANSACTION_PREPARED] = "true"
    values[Property.OPENER] = opener  # never trust a value set by the client
    if not opener:
        del values[Property.OPENER]
    group = values.setdefault(Property.PRODUCER_GROUP, producer_group)
    immunity = values.get(Property.CHECK_IMMUNITY_SECONDS)
    try:
        seconds = None if immunity is None else float(immunity)
    except ValueError:
        seconds = -2.0
    if seconds is not None and not (seconds == -1 or 0 <= seconds <= _NUMBER_MAX):
        raise MessageRejectedError(
            f"invalid {Property.CHECK_IMMUNITY_SECONDS} {immunity!r}: expected -1 to {_NUMBER_MAX}"
        )
    # In RocketMQ, -1 selects the broker's default.
    return encode_properties(values).decode(), group, None if seconds == -1 else seconds


def target_queue(half: ReceivedMessage) -> tuple[str, int]:
    """Return the target topic and queue ID of a half message.

    Raises:
        RemoteProtocolError: They are missing, so the broker did not store this as a half message.
    """
    try:
        return half.properties[Property.REAL_TOPIC], int(half.properties[Property.REAL_QUEUE_ID])
    except (KeyError, ValueError) as exc:
        raise RemoteProtocolError(
            "the half message does not name its target topic and queue"
        ) from exc


def decode_half(stored: memoryview) -> ReceivedMessage:
    """Decode a half message without decompressing its body."""
    return decode_stored(stored, decompress=False)


def committed(half: ReceivedMessage, queue_id: int, *, store_host: bytes) -> tuple[bytes, bytes]:
    """Return the record and properties to store when a half message is committed."""
    target = target_queue(half)[0], queue_id
    values = _without_half_names(half)
    return _rewritten(half, _COMMIT, half.physical_offset, store_host, values, target)


def given_up(half: ReceivedMessage, topic: str, *, store_host: bytes) -> tuple[bytes, bytes]:
    """Return the record and properties to store when a transaction is abandoned."""
    values = dict(half.properties)
    del values[Property.TRANSACTION_PREPARED]
    values.pop(Property.OPENER, None)
    return _rewritten(half, 0, half.physical_offset, store_host, values, (topic, 0))


def check_request_body(half: ReceivedMessage, checks: int) -> bytes:
    """Return a CHECK_TRANSACTION_STATE body: the half message under its target topic.

    `checks` is the number of earlier checks.
    """
    values = {**half.properties, Property.TRANSACTION_CHECK_TIMES: str(checks + 1)}
    values.pop(Property.OPENER, None)
    free_property_space(values)
    host, _, port = half.store_host.rpartition(":")
    host_bytes = pack_host(host.strip("[]"), int(port))
    record, _ = _rewritten(half, 0, 0, host_bytes, values, target_queue(half))
    return record


def _without_half_names(half: ReceivedMessage) -> dict[str, str]:
    dropped = (
        Property.TRANSACTION_PREPARED,
        Property.REAL_TOPIC,
        Property.REAL_QUEUE_ID,
        Property.OPENER,
    )
    return {name: value for name, value in half.properties.items() if name not in dropped}


def _rewritten(
    half: ReceivedMessage,
    transaction_bits: int,
    prepared_offset: int,
    store_host: bytes,
    properties: dict[str, str],
    target: tuple[str, int],
) -> tuple[bytes, bytes]:
    topic, queue_id = target
    host, _, port = half.born_host.rpartition(":")
    raw = encode_properties(properties)
    record = encode_stored(
        topic=topic.encode(),
        queue_id=queue_id,
        flag=half.flag,
        queue_offset=half.queue_offset,
        physical_offset=half.physical_offset,
        sys_flag=(half.sys_flag & ~TRANSACTION_BITS) | transaction_bits,
        born_timestamp_ms=half.born_timestamp_ms,
        born_host=pack_host(host.strip("[]"), int(port)),
        store_timestamp_ms=half.store_timestamp_ms,
        store_host=store_host,
        reconsume_times=half.reconsume_times,
        prepared_transaction_offset=prepared_offset,
        body=half.body,
        properties=raw,
    )
    return record, raw
