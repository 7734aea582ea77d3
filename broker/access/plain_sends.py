"""The test whether a send only stores messages, as those of tracing clients do. No I/O."""

from __future__ import annotations

from typing import Final

from broker.messages.half_messages import is_half
from dledger.codes import DEDUP_ID_PROPERTY, EXT_DELAYED, EXT_OUTPUT
from dledger.codes import RequestCode as Code
from dledger.message import Property, iter_batch
from dledger.remoting.commands import Command
from dledger.remoting.headers import SendMessageHeader, SendMessageHeaderV2

_MARKS: Final = tuple(
    f"{name}\x01".encode()
    for name in (
        DEDUP_ID_PROPERTY,
        Property.DELAY,
        Property.TIMER_DELAY_SECONDS,
        Property.TIMER_DELAY_MS,
        Property.TIMER_DELIVER_MS,
    )
)


def is_plain_send(command: Command) -> bool:
    """Return whether a send takes no timer, transaction, deduplication id or reserved disk space.

    Raises:
        InvalidParameterError, MessageRejectedError: The request is malformed.
    """
    if command.code == Code.SEND_DEDUPLICATED or command.ext.keys() & {EXT_DELAYED, EXT_OUTPUT}:
        return False
    header: SendMessageHeader | SendMessageHeaderV2
    if command.code == Code.SEND_MESSAGE:
        header = command.header(SendMessageHeader)
    else:
        header = command.header(SendMessageHeaderV2)
    if is_half(header.sys_flag, header.properties):
        return False
    properties = [header.properties.encode(errors="replace")]
    if header.batch or command.code == Code.SEND_BATCH_MESSAGE:
        properties += (raw for _, _, raw in iter_batch(command.body))
    joined = b"\x02".join(properties)
    return not any(mark in joined for mark in _MARKS)
