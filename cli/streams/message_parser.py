"""Parser for the input lines of `dledger produce`: plain bodies or JSON objects."""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from cli.errors import CommandError
from dledger.dedup import UNIQUE_KEY_BYTES_MAX
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.message import RESERVED_PROPERTIES, Message, Property
from dledger.message.task_envelopes import is_celery_signal
from dledger.model import MessageQueue

# Fields of `dledger consume --json` that describe the stored original. They are ignored.
_IGNORED_FIELDS: Final = frozenset(
    {
        "message_id",
        "offset_message_id",
        "topic",
        "broker_name",
        "queue_id",
        "queue_offset",
        "physical_offset",
        "born_timestamp_ms",
        "born_host",
        "store_timestamp_ms",
        "store_host",
        "reconsume_times",
        "consumed_by",
    }
)
# A copy keeps the system properties that its producer chose, apart from its id and its delay.
_DROPPED_PROPERTIES: Final = RESERVED_PROPERTIES - {
    Property.SHARDING_KEY,
    Property.PRIORITY,
    Property.CORRELATION_ID,
    Property.REPLY_TO_CLIENT,
    Property.TTL,
    Property.INSTANCE_ID,
    Property.TRACE_CONTEXT,
    Property.BUYER_ID,
}
_EXPORT_ID: Final = re.compile("[0-9a-f]{32}")
_SELECTING: Final = frozenset({Property.LITE_TOPIC, Property.PRIORITY})  # they select the queue
_CONTENT: Final = frozenset(
    {
        "body",
        "body_base64",
        "tags",
        "keys",
        "properties",
        "flag",
        "shard_key",
        "delay",
        "dedup_id",
        "lite_topic",
    }
)


@dataclass(kw_only=True)
class Outgoing:
    """A message with its send options.

    Attributes:
        queue: The former queue of an exported message.
        is_obsolete: Whether it is an exported event or control command of Celery.
    """

    message: Message
    shard_key: str | None = None
    delay: float | None = None
    dedup_id: str | None = None
    queue: MessageQueue | None = None
    is_obsolete: bool = False

    def queue_among(self, queues: Sequence[MessageQueue]) -> MessageQueue | None:
        """Return `queue`, or one substitute for all its messages, which keeps their order."""
        if self.queue is None or self.queue in queues:
            return self.queue
        return queues[self.queue.queue_id % len(queues)] if queues else None


@dataclass(kw_only=True)
class MessageParser:
    """A parser with the command's message defaults. Fields of a JSON line override them.

    Attributes:
        is_json: Whether each line is a JSON object rather than a message body.
    """

    topic: str
    is_json: bool = False
    tag: str = ""
    keys: Sequence[str] = ()
    properties: Mapping[str, str] = field(default_factory=dict)
    shard_key: str | None = None
    delay: float | None = None
    lite_topic: str | None = None

    def read(self, line: bytes) -> Outgoing:
        """Parse a line into a message.

        Raises:
            MessageRejectedError: The line is not a valid message.
        """
        if self.is_json:
            return self.read_object(_parsed(line))
        message = Message(
            self.topic, line, tags=self.tag, keys=list(self.keys), properties=dict(self.properties)
        )
        return Outgoing(
            message=_in_lite_topic(message, self.lite_topic),
            shard_key=self.shard_key,
            delay=self.delay,
        )

    def read_object(self, content: dict[str, Any]) -> Outgoing:
        """Like `read`, for a line that is already parsed."""
        unknown = sorted(content.keys() - _IGNORED_FIELDS - _CONTENT)
        if unknown:
            raise MessageRejectedError(f"unknown fields {unknown}; known: {sorted(_CONTENT)}")
        properties = _field(content, "properties", dict, {})
        keys = _field(content, "keys", list, [])
        if not all(isinstance(text, str) for text in (*properties.values(), *keys)):
            raise MessageRejectedError("keys and property values must be strings")
        if "offset_message_id" in content:  # a consumed message: drop the broker's properties
            properties = {
                name: value for name, value in properties.items() if name not in _DROPPED_PROPERTIES
            }
        delay = _field(content, "delay", (int, float), self.delay)
        message = Message(
            self.topic,
            _body(content),
            tags=_field(content, "tags", str, "") or self.tag,
            keys=[*keys, *(key for key in dict.fromkeys(self.keys) if key not in keys)],
            properties={**self.properties, **properties},
            flag=_field(content, "flag", int, 0),
        )
        outgoing = Outgoing(
            message=_in_lite_topic(message, _field(content, "lite_topic", str, self.lite_topic)),
            shard_key=_field(content, "shard_key", str, self.shard_key),
            delay=delay,
            dedup_id=_field(content, "dedup_id", str, None),
        )
        is_of_0_3 = "offset_message_id" in content and _EXPORT_ID.fullmatch(outgoing.dedup_id or "")
        if "consumed_by" in content or is_of_0_3:
            _keep_identity(outgoing, content)
        return outgoing


def _keep_identity(outgoing: Outgoing, content: dict[str, Any]) -> None:
    """Give an exported message its former ids, due time, time to live and queue."""
    former, message = _field(content, "properties", dict, {}), outgoing.message
    topic = _field(content, "topic", str, "")
    outgoing.is_obsolete = is_celery_signal(topic)
    if 0 < len(key := former.get(Property.UNIQUE_KEY, "")) <= UNIQUE_KEY_BYTES_MAX:
        message.properties[Property.UNIQUE_KEY] = key
    due_ms = _number(former.get(Property.TIMER_OUT_MS, ""))
    if due_ms and "delay" in content:  # that is the delay which remained at the export
        message.properties[Property.TIMER_DELIVER_MS], outgoing.delay = str(due_ms), None
    if topic != message.topic:
        return
    former_id = former.get(Property.FORMER_ID) or _field(content, "offset_message_id", str, "")
    if former_id:
        message.properties[Property.FORMER_ID] = former_id
    is_half = Property.TRANSACTION_PREPARED in former  # its time to live has not begun
    if not is_half and (arrived_ms := max(due_ms, _field(content, "store_timestamp_ms", int, 0))):
        arrival = former.get(Property.ARRIVE_TIME, f"{topic}@{arrived_ms}")
        message.properties[Property.ARRIVE_TIME] = arrival
    if not outgoing.shard_key and _SELECTING.isdisjoint(message.properties):
        queue_id = _field(content, "queue_id", int, 0)
        if former.get(Property.REAL_TOPIC) == topic:  # it waited in an internal queue
            queue_id = _number(former.get(Property.REAL_QUEUE_ID, ""))
        outgoing.queue = MessageQueue(topic, _field(content, "broker_name", str, ""), queue_id)


def _number(text: str) -> int:
    return int(text) if text.isascii() and text.isdigit() and len(text) < 19 else 0


def check_json_lines(first_line: bytes) -> None:
    """Refuse an input whose first line shows that it is another kind of JSON than JSON Lines.

    Some of its lines could be valid by themselves, so skipping the others would send a part.

    Raises:
        CommandError: The input is an array, has objects over several lines or is quoted as CSV.
    """
    line = first_line.strip()
    if line.startswith(b"["):
        found = "a JSON array; convert it with `jq -c '.[]'`"
    elif line == b"{" or (line.startswith(b"{") and line.endswith((b",", b"[", b"{"))):
        found = "objects over several lines or with commas between them; `jq -c .` joins lines"
    elif line.startswith(b'"{""'):
        found = "JSON in the quotes of a CSV file; save it as plain text"
    else:
        return
    raise CommandError(f"--format json expects one object per line, but the input has {found}")


def _in_lite_topic(message: Message, name: str | None) -> Message:
    try:
        return message if name is None else message.with_lite_topic(name)
    except InvalidParameterError as error:
        raise MessageRejectedError(str(error)) from error


def _parsed(line: bytes) -> dict[str, Any]:
    try:
        content = json.loads(line)
    except json.JSONDecodeError as error:
        raise MessageRejectedError(f"not JSON at column {error.colno}: {error.msg}") from error
    except (ValueError, RecursionError) as error:
        raise MessageRejectedError(f"not JSON: {error}") from error
    if not isinstance(content, dict):
        raise MessageRejectedError('not a JSON object, like {"body": "..."}')
    return content


def _field(content: dict[str, Any], name: str, kind: Any, default: Any) -> Any:
    value = content.get(name)
    if value is None:
        return default
    if not isinstance(value, kind) or isinstance(value, bool):
        raise MessageRejectedError(f"{name} is of the wrong type: {value!r}")
    return value


def _body(content: dict[str, Any]) -> bytes:
    text = _field(content, "body", str, None)
    encoded = _field(content, "body_base64", str, None)
    if (text is None) == (encoded is None):
        raise MessageRejectedError("give body or body_base64, but not both")
    try:
        if encoded is not None:
            return base64.b64decode(encoded, validate=True)
        return bytes(text.encode())
    except (binascii.Error, UnicodeEncodeError) as error:
        raise MessageRejectedError(f"the body cannot be read: {error}") from error
