"""Decompression of the bodies of received messages."""

from __future__ import annotations

import logging

from dledger.message import ReceivedMessage, decode_stored_batch, inflate

logger = logging.getLogger(__name__)


def decode_messages(buffer: bytes, broker_name: str) -> list[ReceivedMessage]:
    """Decode and decompress the messages of a response; see `decompress_body`."""
    compressed: list[ReceivedMessage] = []
    messages = decode_stored_batch(buffer, broker_name=broker_name, packed=compressed)
    for message in compressed:
        decompress_body(message)
    return messages


def decompress_body(message: ReceivedMessage) -> None:
    """Decompress a body in place; log a warning and leave it unchanged if it is corrupt.

    A corrupt message must not block its queue. The application may still be able to read it, since
    some clients set the compressed flag on uncompressed bodies.
    """
    if not inflate(message):
        logger.warning(
            "cannot decompress a message body, delivering it compressed: topic=%s queue=%s "
            "offset=%s",
            message.topic,
            message.queue_id,
            message.queue_offset,
        )
