"""kombu's messages and ours. Pure.

A body holds one line of JSON, which is all that kombu says of a message, and then the body itself,
byte for byte: to be read by people and by other programs.
"""

from __future__ import annotations

import base64
import datetime
import json
import time
from collections.abc import Mapping
from typing import Any, Final

from kombu.utils.json import JSONEncoder, loads

from dledger.celery.naming import Place, encode
from dledger.errors import MessageRejectedError
from dledger.message import Message, Property, ReceivedMessage

# A task that is due later than brokers let a message wait is sent again on the way. Less than the
# 45 days that they allow by default: their clock may be another.
WAIT_MAX_S: Final = 44 * 86_400.0
EARLY_S: Final = 60.0
PRIORITY_MAX: Final = 255  # as in RabbitMQ
_TAG_MAX: Final = 200
_encode: Final = JSONEncoder().encode  # as `kombu.utils.json.dumps`, which makes one each time
_MARK: Final = b'"__type__"'  # stands in what only kombu can read: times and the like


def to_message(payload: Mapping[str, Any], place: Place) -> tuple[Message, float | None]:
    """Returns a message to be sent, and the time of its delivery if that is later.

    Args:
        payload: As kombu's virtual channels make it.
        place: Where it goes.

    Raises:
        MessageRejectedError: The time at which a task is due makes no sense.
    """
    body = payload["body"]
    if isinstance(body, str):
        body = body.encode()
    rest = {name: value for name, value in payload.items() if name != "body"}
    headers = payload.get("headers") or {}
    task_id = _text(headers.get("id"))
    due_s = due(headers)
    message = Message(
        place.topic,
        _encode(rest).encode() + b"\n" + bytes(body or b""),
        tags=place.tag or encode(_text(headers.get("task")))[:_TAG_MAX],
        keys=(encode_key(task_id),) if task_id else (),
    )
    priority = payload["properties"].get("priority")
    if isinstance(priority, int) and priority > 0:  # 0 is what messages have without it
        message.properties[Property.PRIORITY] = str(min(priority, PRIORITY_MAX))
    if due_s is None or due_s <= time.time():
        return message, None
    if task_id:  # by which it can be recalled
        message.properties[Property.UNIQUE_KEY] = encode_key(task_id)
    return message, min(due_s, time.time() + WAIT_MAX_S)


def to_payload(message: ReceivedMessage) -> dict[str, Any]:
    """Returns what kombu's virtual channels understand.

    Raises:
        ValueError: The message is malformed; kombu or the functions below would fail on it.
    """
    head, _, body = message.body.partition(b"\n")
    try:
        payload = loads(head.decode()) if _MARK in head else json.loads(head.decode())
    except Exception as error:  # also from the decoders of custom types, and RecursionError
        raise ValueError(f"the envelope cannot be decoded: {error!r}") from error
    if not isinstance(payload, dict) or not isinstance(payload.get("properties"), dict):
        raise ValueError("the envelope has no properties")
    properties = payload["properties"]
    info = properties.setdefault("delivery_info", {})
    if not isinstance(info, dict) or not isinstance(payload.get("headers") or {}, dict):
        raise ValueError("delivery_info and headers must be JSON objects")
    if expiration := properties.get("expiration"):
        try:
            float(expiration)
        except (TypeError, ValueError, OverflowError):
            raise ValueError("expiration must be a number of milliseconds") from None
    if encoding := properties.get("body_encoding"):
        if encoding != "base64":
            raise ValueError("body_encoding must be base64 or absent")
        base64.b64decode(body)  # raises a ValueError here, not in kombu's event loop
    payload["body"] = body
    info["redelivered"] = message.reconsume_times > 0
    return payload


def is_early(payload: Mapping[str, Any]) -> bool:
    """Whether a task has come long before it is due; a little may be the clocks."""
    try:
        due_s = due(payload.get("headers") or {})
    except MessageRejectedError:  # workers have words for that
        return False
    return due_s is not None and due_s > time.time() + EARLY_S


def has_expired(payload: Mapping[str, Any], message: ReceivedMessage) -> bool:
    """Whether a message was to be received earlier: its property `expiration`, in ms."""
    expiration = payload["properties"].get("expiration")
    if not expiration:
        return False
    return time.time() * 1000 > message.born_timestamp_ms + float(expiration)


def due(headers: Mapping[str, Any]) -> float | None:
    """Returns when a task is to run, in seconds since the epoch; None: at once.

    Raises:
        MessageRejectedError: It does not say so in ISO's way.
    """
    eta = headers.get("eta")
    if not eta:
        return None
    try:
        when = eta if isinstance(eta, datetime.datetime) else datetime.datetime.fromisoformat(eta)
    except (TypeError, ValueError):
        raise MessageRejectedError(f"the task's eta {eta!r} is no time") from None
    if when.tzinfo is None:  # as workers read it
        when = when.replace(tzinfo=datetime.UTC)
    return when.timestamp()


def encode_key(task_id: str) -> str:
    """Returns a task's id as a key: without blanks, which part keys."""
    return "".join(task_id.split())[:255]


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""


def published(payload: Mapping[str, Any]) -> tuple[str, str]:
    """Returns to which exchange a payload was published, and with which routing key."""
    info = payload["properties"].get("delivery_info", {})
    return _text(info.get("exchange")), _text(info.get("routing_key"))
