"""One message that is given to somebody."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from dledger.client.consuming.answers import Ended
from dledger.client.consuming.bodies import open_body
from dledger.client.consuming.process_queue import ProcessQueue
from dledger.client.tracing import Handed
from dledger.message import ReceivedMessage


@dataclass(eq=False, slots=True)
class Delivery:
    """One message on its way to one owner, with the window that must hear of its end.

    One that was handed over out of turn has `ended`, and only that is told. One that is traced has
    `handed` while it is in hand.
    """

    window: ProcessQueue
    message: ReceivedMessage
    ended: Ended | None = None
    handed: Handed | None = None
    is_open: bool = False  # in somebody's hands: it still has its end before it
    packed: tuple[bytes, int] | None = None  # body and flags as they lay in the line, if changed

    @property
    def is_retry(self) -> bool:
        """Whether the message has failed before, alone or in a batch. It then joins no batch."""
        message = self.message
        return message.reconsume_times > 0 or message.queue_offset < self.window.singles_end

    def unpack(self) -> None:
        """Inflates the body, which lay in the line as it is stored."""
        self.keep_body()
        open_body(self.message)

    def keep_body(self) -> None:
        """Has the next delivery begin with the body as it is now, whatever becomes of it."""
        if self.packed is None:
            self.packed = self.message.body, self.message.sys_flag

    def as_sent(self) -> ReceivedMessage:
        """Returns the message with the body that its producer gave it."""
        if self.packed is None:
            return self.message
        message = self.again().message
        open_body(message)
        return message

    def again(self) -> Delivery:
        """Returns the next delivery of the same message; nobody who had this one can end it."""
        message = self.message
        if self.packed is not None:
            body, sys_flag = self.packed
            message = msgspec.structs.replace(message, body=body, sys_flag=sys_flag)
        return Delivery(self.window, message, self.ended)
