"""Recognition of Celery's tasks among the messages of kombu, its messaging library. No I/O."""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from dledger.codes import EXCHANGE_SUFFIX

_PROTOCOL_1_FIELD: Final = b"taskset"


def is_celery_task(
    headers: Container[str] | None, content_type: object, body: bytes, *, is_request: bool
) -> bool:
    """Return whether a message may be a task. A request is a message with `reply_to`.

    A task of protocol 1 has its fields in its body. Any request that is not plain JSON may be one.
    """
    headers = headers or ()
    is_opaque = content_type != "application/json" or "compression" in headers
    return "task" in headers or (is_request and (is_opaque or _PROTOCOL_1_FIELD in body))


def is_celery_signal(topic: str) -> bool:
    """Return whether a topic carries Celery's events, its control commands or their replies."""
    return topic.endswith((f"celeryev{EXCHANGE_SUFFIX}", f"%2Epidbox{EXCHANGE_SUFFIX}"))
