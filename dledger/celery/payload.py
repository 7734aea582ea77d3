"""Conversion between kombu payloads and dledger messages. No I/O.

A message body consists of kombu's envelope as one line of JSON, followed by the unmodified task
body. People and other programs can therefore read it.
"""

from __future__ import annotations

import base64
import datetime
import json
import time
from collections.abc import Mapping
from typing import Any, Final

from kombu.utils.json import JSONEncoder, loads

from dledger.celery.routing import Destination, encode
from dledger.client.workqueue import PRIORITY_MAX
from dledger.codes import TASK_DUE_PROPERTY, TASK_PROPERTY
from dledger.errors import MessageRejectedError
from dledger.message import Message, Property, ReceivedMessage
from dledger.message.binding_rules import restore_address
from dledger.message.task_envelopes import is_celery_task

# A task that is due later than this is sent again when the delay ends. The value is below the
# brokers' default limit of 45 days, to allow for clock skew.
WAIT_MAX_S: Final = 44 * 86_400.0
EARLY_S: Final = 60.0
REVOKED_HEADER: Final = "dledger_revoked"
# Options of a scheduled run. They reach the transport as properties, and are not stored.
DEDUP_ID_OPTION: Final = "dledger_dedup_id"
DELIVER_AT_OPTION: Final = "dledger_deliver_at"
_TAG_MAX: Final = 200
_LONG_AGO: Final = "2000-01-01T00:00:00+00:00"
_encode: Final = JSONEncoder().encode  # `kombu.utils.json.dumps` creates an encoder per call
_MARK: Final = b'"__type__"'  # marks kombu's custom types, such as datetimes


def to_message(
    payload: Mapping[str, Any], destination: Destination
) -> tuple[Message, float | None]:
    """Convert a kombu payload to a message and its delivery time, which is `None` if due now.

    Raises:
        MessageRejectedError: The task's ETA is invalid.
    """
    body = payload["body"]
    if isinstance(body, str):
        body = body.encode()
    rest = {name: value for name, value in payload.items() if name != "body"}
    if dedup_id := payload["properties"].get(DEDUP_ID_OPTION):
        options = DEDUP_ID_OPTION, DELIVER_AT_OPTION
        rest["properties"] = {k: v for k, v in payload["properties"].items() if k not in options}
    headers = payload.get("headers") or {}
    task_id = _text(headers.get("id"))
    due_s = due(headers)
    message = Message(
        destination.topic,
        _encode(rest).encode() + b"\n" + bytes(body or b""),
        tags=destination.tag or encode(_text(headers.get("task")))[:_TAG_MAX],
        keys=(encode_key(task_id),) if task_id else (),
    )
    is_request = "reply_to" in payload["properties"]
    if is_celery_task(headers, payload.get("content-type"), message.body, is_request=is_request):
        message.properties[TASK_PROPERTY] = "1"
    priority = payload["properties"].get("priority")
    # Brokers read the priority of a message for an exchange from its envelope.
    if isinstance(priority, int) and priority > 0 and not destination.is_shared:
        message.properties[Property.PRIORITY] = str(min(priority, PRIORITY_MAX))
    if dedup_id:
        message = message.with_dedup_id(dedup_id)
    if due_s is None or due_s <= time.time():
        return message, payload["properties"].get(DELIVER_AT_OPTION)
    if task_id:  # a recall finds the task by its unique key
        message.properties[Property.UNIQUE_KEY] = encode_key(task_id)
    deliver_s = min(due_s, time.time() + WAIT_MAX_S)
    if deliver_s < due_s:
        message.properties[TASK_DUE_PROPERTY] = str(int(due_s * 1000))
    return message, deliver_s


def to_payload(message: ReceivedMessage) -> dict[str, Any]:
    """Convert a received message to a payload for kombu's virtual channel.

    Raises:
        ValueError: The message is malformed, so kombu or this transport could not process it.
    """
    head, _, body = message.body.partition(b"\n")
    try:
        payload = loads(head.decode()) if _MARK in head else json.loads(head.decode())
    except Exception as error:  # also from the decoders of custom types, and RecursionError
        raise ValueError(
            f"cannot decode the kombu envelope in the message body: {error!r}"
        ) from error
    if not isinstance(payload, dict) or not isinstance(payload.get("properties"), dict):
        raise ValueError("the kombu envelope in the message body has no properties")
    properties = payload["properties"]
    info = properties.setdefault("delivery_info", {})
    if not isinstance(info, dict) or not isinstance(payload.get("headers") or {}, dict):
        raise ValueError("delivery_info and headers must be JSON objects")
    if expiration := properties.get("expiration"):
        try:
            float(expiration)
        except TypeError, ValueError, OverflowError:
            raise ValueError("expiration must be a number of milliseconds") from None
    if encoding := properties.get("body_encoding"):
        if encoding != "base64":
            raise ValueError("body_encoding must be base64 or absent")
        base64.b64decode(body)  # raises a ValueError here, not in kombu's event loop
    payload["body"] = body
    restore_address(info)
    info["redelivered"] = message.reconsume_times > 0
    return payload


def is_early(payload: Mapping[str, Any]) -> bool:
    """Return whether a task's ETA is further in the future than clock skew can explain."""
    try:
        due_s = due(payload.get("headers") or {})
    except MessageRejectedError:  # the worker reports an invalid ETA itself
        return False
    return due_s is not None and due_s > time.time() + EARLY_S


def has_expired(payload: Mapping[str, Any], message: ReceivedMessage) -> bool:
    """Return whether a message is older than its `expiration` property, in milliseconds."""
    expiration = payload["properties"].get("expiration")
    if not expiration:
        return False
    return time.time() * 1000 > message.born_timestamp_ms + float(expiration)


def is_task(payload: Mapping[str, Any]) -> bool:
    """Return whether a payload is a Celery task."""
    return "task" in (payload.get("headers") or {})


def task_id_of(payload: Mapping[str, Any]) -> str | None:
    """Return a task's id. Celery's protocol 1 has it only as the default correlation id."""
    found: str | None = (payload.get("headers") or {}).get("id")
    return found or payload["properties"].get("correlation_id")


def is_dropped(payload: Mapping[str, Any], message: ReceivedMessage) -> bool:
    """Return whether a message has expired and is to be discarded by the transport.

    An expired task is not: it gets the header `expires`, if it has none, and goes to the worker.
    The worker then records it as revoked, ends its chord and sends the event.
    """
    if not has_expired(payload, message):
        return False
    if is_task(payload):
        payload["headers"]["expires"] = payload["headers"].get("expires") or _LONG_AGO
        return False
    # A task in Celery's protocol 1 has its fields in the body.
    return not (b"expires" in payload["body"] and b"task" in payload["body"])


def as_revoked(payload: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a delayed task that is due now, and that every worker discards as revoked.

    Workers of earlier releases know only the header `expires`.
    """
    headers = {**payload["headers"], "eta": None, "expires": _LONG_AGO, REVOKED_HEADER: True}
    properties = {**payload["properties"], "expiration": None}
    return {**payload, "headers": headers, "properties": properties}


def due(headers: Mapping[str, Any]) -> float | None:
    """Return a task's ETA in seconds since the epoch, or `None` if it has none.

    Raises:
        MessageRejectedError: The ETA is not an ISO 8601 time.
    """
    eta = headers.get("eta")
    if not eta:
        return None
    try:
        when = eta if isinstance(eta, datetime.datetime) else datetime.datetime.fromisoformat(eta)
    except TypeError, ValueError:
        raise MessageRejectedError(f"invalid task eta {eta!r}: expected an ISO 8601 time") from None
    if when.tzinfo is None:  # workers assume UTC too
        when = when.replace(tzinfo=datetime.UTC)
    return when.timestamp()


def encode_key(task_id: str) -> str:
    """Convert a task id to a message key by removing whitespace, which separates keys."""
    return "".join(task_id.split())[:255]


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""


def published(payload: Mapping[str, Any]) -> tuple[str, str]:
    """Return the exchange and routing key with which a payload was published."""
    info = payload["properties"].get("delivery_info", {})
    return _text(info.get("exchange")), _text(info.get("routing_key"))
