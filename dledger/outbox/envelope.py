"""The content of a row's `message` column: a message, and how to send it. No I/O.

The column holds a MessagePack map. Relays that know only the fields of `Message` ignore the others.
Where that would alter or misplace the message, the map is wrapped in an array, which those relays
cannot decode. They leave such a row to a newer relay.
"""

from __future__ import annotations

import msgspec

from dledger.errors import MessageRejectedError
from dledger.message import Message
from dledger.model import MessageQueue


class Envelope(Message):
    """A message with the arguments of its send.

    Attributes:
        inserted_ms: When the row was inserted. 0 if the row holds a bare `Message`, whose shard key
            is the row's.
        queue, shard_key: As for `AsyncProducer.send`.
        hooks: The `hook_name` of each global hook that has already run.
        is_rewritten: The global hooks have done more than add properties.
        original: The message before they did, if it is valid and no other hook has run.
        exact_id: The deduplication id, if it is not ASCII. MySQL may have stored the column with
            "?" for the characters that the application's connection lacks.
    """

    inserted_ms: int = 0
    queue: MessageQueue | int | None = None
    shard_key: str | None = None
    hooks: tuple[str, ...] = ()
    is_rewritten: bool = False
    original: Message | None = None
    exact_id: str | None = None


_decoder = msgspec.msgpack.Decoder(Envelope | tuple[Envelope])


def encode(envelope: Envelope, *, needs_new_relay: bool) -> bytes:
    """Return the value of the column."""
    return msgspec.msgpack.encode((envelope,) if needs_new_relay else envelope)


def decode(column: bytes) -> Envelope:
    """Return the content of the column.

    Raises:
        MessageRejectedError: The value is malformed.
    """
    try:
        found: Envelope | tuple[Envelope] = _decoder.decode(column)
    except (msgspec.DecodeError, UnicodeDecodeError, TypeError) as error:
        raise MessageRejectedError(f"the row's message is malformed: {error}") from error
    return found[0] if isinstance(found, tuple) else found
