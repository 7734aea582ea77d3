"""The first half of a send through the outbox: all that happens before a broker is needed. No I/O.

The steps are those of `AsyncProducer.send`, in the same order and with the same functions. The
broker's rules that depend only on the message apply here too, while the application can still roll
back.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import os
import time
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from dledger.arguments import checked
from dledger.client.config import ProducerConfig
from dledger.client.hooks import EVERYWHERE, SendHook, SendHookRunner
from dledger.client.ignored_options import IgnoredOptions
from dledger.client.producer.encoding import (
    MessageEncoder,
    check_messages,
    delayed,
    prioritized,
    split_dedup_id,
)
from dledger.client.producer.placement import SHARD_KEY_LENGTH_MAX, placement, stored_shard_key
from dledger.codes import GROUP_TOPIC_PREFIXES, PROPERTIES_BYTES_MAX
from dledger.dedup import UNIQUE_KEY_BYTES_MAX, check_dedup_id
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.message import (
    Message,
    Property,
    UniqueKeyGenerator,
    encode_properties,
    message_properties,
    validate_topic,
)
from dledger.message.ids import java_hash
from dledger.message.properties import property_text
from dledger.message.records import DELAY_PROPERTIES
from dledger.message.send_rules import (
    FORBIDDEN_SEND_TOPICS,
    check_lite_message,
    delay_number,
    has_ttl,
)
from dledger.model import MessageQueue
from dledger.outbox.envelope import Envelope, encode
from dledger.outbox.hooks import hook_name, is_rewritten, snapshot

_GROUP: Final = "outbox"  # the producer group that hooks and warnings see
# What a broker adds to each message, if its cluster has the default name.
_BROKER_PROPERTIES: Final = {
    "CLUSTER": "DefaultCluster",
    "MSG_REGION": "DefaultRegion",
    "TRACE_ON": "true",
}
_BODIES_BYTES_MAX: Final = 7 << 20  # escaped, they must fit a MariaDB packet of 16 MiB
_DEFAULT_CONFIG: Final = ProducerConfig()
_ignored = IgnoredOptions(_GROUP)


@dataclass(frozen=True, slots=True)
class NewRow:
    """A validated message, which may be inserted any number of times.

    Attributes:
        columns: All columns but `message`. Unless they include `dedup_id`, each inserted row needs
            a `new_dedup_id`.
    """

    columns: dict[str, Any]
    envelope: Envelope
    needs_new_relay: bool

    def encode(self) -> bytes:
        """Return the column `message` for one row, with its own message id and the current time."""
        properties = {Property.UNIQUE_KEY: _unique_keys(os.getpid())(), **self.envelope.properties}
        stamped = msgspec.structs.replace(
            self.envelope, properties=properties, inserted_ms=int(time.time() * 1000)
        )
        return encode(stamped, needs_new_relay=self.needs_new_relay)


@checked
def prepare_row(
    message: Message,
    *,
    queue: MessageQueue | int | None = None,
    shard_key: str | None = None,
    delay: float | datetime.timedelta | None = None,
    deliver_at: float | datetime.datetime | None = None,
    priority: int | None = None,
    dedup_id: str | None = None,
    hooks: Sequence[SendHook] = (),
    config: ProducerConfig | None = None,
) -> NewRow:
    """Run the send hooks on a message and validate it. The hooks get no results.

    Raises:
        InvalidParameterError, MessageRejectedError: The message or an argument is invalid.
    """
    check_messages([message])
    if delay is not None:
        delayed(message, delay, deliver_at)  # validates both
        seconds = delay.total_seconds() if isinstance(delay, datetime.timedelta) else delay
        deliver_at = time.time() + seconds
    message = prioritized(delayed(message, None, deliver_at), priority, queue, shard_key)
    everywhere, config = EVERYWHERE.send, config or _DEFAULT_CONFIG
    original = snapshot(message) if everywhere else None
    outcome: Future[list[object]] = Future()
    [message] = SendHookRunner(hooks, _GROUP, everywhere).begin([message], "", outcome)
    has_changed = original is not None and is_rewritten(original, message)
    try:
        message, dedup_id = split_dedup_id(message, dedup_id)
        _, shard_key = placement((message,), queue, shard_key, _ignored)
        envelope = _checked(message, queue, shard_key, config)
        own_id = {} if dedup_id is None else {"dedup_id": _plain(check_dedup_id(dedup_id))}
        if reason := why_no_dedup_id(envelope):
            if own_id:
                raise MessageRejectedError(f"{reason}, or omit the deduplication id")
            _ignored.warn("dedup_id", f"a relay may send the row twice, because {reason}")
    except BaseException as error:
        outcome.set_exception(error)
        raise
    outcome.set_result([])
    if own_id and not own_id["dedup_id"].isascii():
        envelope.exact_id = own_id["dedup_id"]
    envelope.hooks = tuple(map(hook_name, everywhere))
    envelope.is_rewritten = has_changed
    if has_changed and original is not None and not hooks:
        envelope.original = _fallback(original, envelope, config)
    key = _key(envelope)
    # An older relay ignores the queue, passes the key as the shard key, and runs all hooks again.
    needs_new_relay = queue is not None or envelope.shard_key not in (None, key) or has_changed
    return NewRow({"topic": envelope.topic, "shard_key": key, **own_id}, envelope, needs_new_relay)


def why_no_dedup_id(message: Message) -> str:
    """Return why brokers accept a message only without a deduplication id, or an empty string."""
    if message.topic.startswith(GROUP_TOPIC_PREFIXES):
        return "retry and dead-letter topics take no deduplication ids: use another topic"
    if len(message.properties.get(Property.UNIQUE_KEY, "").encode()) > UNIQUE_KEY_BYTES_MAX:
        return (
            f"a deduplication id needs a {Property.UNIQUE_KEY} of at most {UNIQUE_KEY_BYTES_MAX} "
            "bytes: use a shorter one"
        )
    return ""


def _fallback(original: Message, envelope: Envelope, config: ProducerConfig) -> Message | None:
    """Return the message from which a relay can start again, if a row could hold it."""
    with contextlib.suppress(InvalidParameterError, MessageRejectedError):
        plain = snapshot(_checked(split_dedup_id(original, None)[0], None, None, config))
        if len(plain.body) + len(envelope.body) <= _BODIES_BYTES_MAX:
            return plain
    return None


def _key(envelope: Envelope) -> str | None:
    """Return what a message must stay in order with, within its topic."""
    if lite_topic := envelope.properties.get(Property.LITE_TOPIC):
        return lite_topic
    if isinstance(queue := envelope.queue, MessageQueue):
        return f"queue {queue.queue_id} of {queue.broker_name}"[:SHARD_KEY_LENGTH_MAX]
    if envelope.shard_key and not envelope.shard_key.isprintable():
        return f"hash {java_hash(envelope.shard_key)}"
    return envelope.shard_key if envelope.queue is None else f"queue {envelope.queue}"


def _same_hash(shard_key: str) -> str:
    """Return a short key that selects the same queue, and that a producer does not store either.

    It replaces a key that fits no column. Its characters are the digits of the hash in base 31.
    """
    number = java_hash(shard_key) % 2**32
    return "".join(chr(number // 31**place % 31) for place in reversed(range(7)))


def _checked(
    message: Message,
    queue: MessageQueue | int | None,
    shard_key: str | None,
    config: ProducerConfig,
) -> Envelope:
    """Validate a message, and return it with the plain types that the relay decodes."""
    validate_topic(message.topic)
    _check_target(message.topic, queue, shard_key)
    encoder = MessageEncoder(config, _unique_keys(os.getpid()))
    keys, stored_key = message.keys or (), stored_shard_key(shard_key, _ignored)
    envelope = Envelope(
        _plain(message.topic),
        encoder.check(message, stored_key),
        property_text(message.tags or ""),
        [_plain(key) for key in ([keys] if isinstance(keys, str) else keys)],
        {property_text(name): property_text(value) for name, value in message.properties.items()},
        int(message.flag),
        queue=queue,
        shard_key=None if shard_key is None else stored_key or _same_hash(shard_key),
    )
    if isinstance(queue, MessageQueue):
        envelope.queue = MessageQueue(
            envelope.topic, _plain(queue.broker_name), int(queue.queue_id)
        )
    elif queue is not None:
        envelope.queue = int(queue)
    _check_as_broker(envelope, stored_key)
    return envelope


def _plain(text: str) -> str:
    """Return the characters of a string, which may be of a subclass with its own `__str__`."""
    return str.__str__(text)


def _check_target(topic: str, queue: object, shard_key: object) -> None:
    if queue is not None and shard_key is not None:
        raise InvalidParameterError("give a queue or a shard key, not both")
    is_own = isinstance(queue, MessageQueue) and queue.topic == topic
    number = queue.queue_id if is_own and isinstance(queue, MessageQueue) else queue
    if queue is not None and not (isinstance(number, int) and 0 <= number < 2**31):
        raise InvalidParameterError(
            f"invalid queue {queue!r:.200}: expected a queue of topic {topic}, or its id"
        )


def _check_as_broker(envelope: Envelope, stored_key: str) -> None:
    """Refuse what every broker would refuse, whatever its topics and settings."""
    if envelope.topic in FORBIDDEN_SEND_TOPICS:
        raise MessageRejectedError(f"topic {envelope.topic} is internal: choose another name")
    named = message_properties(envelope)
    raw = encode_properties(named)
    added = dict(_BROKER_PROPERTIES)
    if stored_key:
        added[Property.SHARDING_KEY] = stored_key
    if not DELAY_PROPERTIES.isdisjoint(named):
        added[Property.REAL_TOPIC] = envelope.topic
        added |= {Property.REAL_QUEUE_ID: "0", Property.TIMER_OUT_MS: "0" * 13}
    stored = {Property.UNIQUE_KEY: "0" * 32, **named, **added}
    size = sum(len(f"{name}={value};".encode()) for name, value in stored.items())
    if size > PROPERTIES_BYTES_MAX:
        raise MessageRejectedError(
            f"message properties of {size} bytes, including those that the broker adds, exceed "
            f"the limit of {PROPERTIES_BYTES_MAX}: move data into the body"
        )
    has_ttl(raw)
    for name in DELAY_PROPERTIES:
        delay_number(named, name)
    if Property.LITE_TOPIC in named:
        check_lite_message(named[Property.LITE_TOPIC], raw)


@functools.lru_cache(maxsize=1)
def _unique_keys(pid: int) -> UniqueKeyGenerator:
    """Return the generator of message ids for a process. A forked child gets its own."""
    return UniqueKeyGenerator(pid=pid)
