"""Bodies that are still compressed when a consumer reads them, and are inflated when needed."""

from __future__ import annotations

import logging

from dledger.message import ReceivedMessage, decode_run, inflate

logger = logging.getLogger(__name__)


def decode_messages(buffer: bytes, broker_name: str) -> list[ReceivedMessage]:
    """Decodes the messages of a response; a corrupt compressed body stays as it is stored."""
    compressed: list[ReceivedMessage] = []
    messages = decode_run(buffer, broker_name=broker_name, packed=compressed)
    for message in compressed:
        open_body(message)
    return messages


def open_body(message: ReceivedMessage) -> None:
    """Inflates a message's body. One that is damaged stays as it is stored, with a warning.

    It must not hold up those behind it, and its consumer can tell best what it is: some clients
    call bodies compressed that are not.
    """
    if not inflate(message):
        logger.warning(
            "body cannot be decompressed and is delivered as stored topic=%s queue=%s offset=%s",
            message.topic,
            message.queue_id,
            message.queue_offset,
        )
