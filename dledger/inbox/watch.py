"""The agreement between the record of a message and its acknowledgement. No I/O.

A message that was given back comes again to be processed. If its record were committed, it would
be skipped. And a message whose record was rolled back unnoticed would be lost if it were
acknowledged.
"""

from __future__ import annotations

import functools
import logging

from dledger.client.consumer.unsent_inputs import latest_call
from dledger.errors import InvalidParameterError
from dledger.message import ReceivedMessage
from dledger.message.delivery_state import DeliveryState, OutputState

logger = logging.getLogger(__name__)


class Watch:
    """The watch over one record of a message, from its insert to the end of its transaction."""

    def __init__(self, message: ReceivedMessage, identity: str = "") -> None:
        self._message, self._identity = message, identity
        if (state := message.delivery_state) and state.undone_records and not self.is_given_back:
            state.undone_records -= {identity}  # the handler repeats its transaction
        self._earlier = self._unsent()  # these failures may be made up for by the outbox

    def _unsent(self) -> list[OutputState | None]:
        """Return the calls of `ack_and_send` that have not succeeded."""
        states = self._message.delivery_state, latest_call(self._message)
        return [state.outputs for state in states if state and state.awaits_outputs]

    @property
    def _state(self) -> DeliveryState:
        return self._message.delivery_state or DeliveryState()

    @property
    def is_given_back(self) -> bool:
        """Whether the handler has asked for another delivery, or for a dead letter."""
        return (
            self._state.give_backs > 0
            or self._state.is_give_back_requested
            or self._message.is_nacked
        )

    def refusal(self) -> InvalidParameterError | None:
        """Return the error that keeps the record from being committed, if there is one."""
        message = self._message
        remedy = "roll back the transaction or a savepoint"
        if message.is_nacked:
            cause = "nack()"
        elif self.is_given_back:
            cause = "suspend(), reject() or change_invisible_duration() without extend=True"
        elif any(all(call is not each for each in self._earlier) for call in self._unsent()):
            cause, remedy = "an ack_and_send() that has not succeeded", "send through the outbox"
        else:
            return None
        return InvalidParameterError(
            f"cannot commit the inbox record of message {message.message_id} after {cause}, "
            f"because its retry would be skipped: {remedy}"
        )

    def note_rollback(self) -> None:
        """Keep the message from being acknowledged, after a rollback without an exception."""
        state = self._state
        if self._identity not in state.undone_records and not self.is_given_back:
            logger.warning(
                "the transaction with an inbox record was rolled back, so the message is not "
                "acknowledged; commit it, and catch database errors only around a savepoint: id=%s",
                self._message.message_id,
            )
        state.undone_records |= {self._identity}

    def note_commit(self) -> None:
        """Warn if a block or a loop has acknowledged the message before this commit."""
        state = self._state
        if state.is_acked_by_client:
            _warn_of_early_ack(state.group)


@functools.lru_cache(maxsize=1024)  # once for each group
def _warn_of_early_ack(group: str) -> None:
    logger.warning(
        "a message was acknowledged before its inbox record was committed, so a failed commit "
        "would lose it; put the transaction inside the loop or `with message:`: group=%s",
        group,
    )
