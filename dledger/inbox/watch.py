"""The agreement between the record of a message and its acknowledgement. No I/O.

A message that was given back comes again to be processed. If its record were committed, it would
be skipped. Consumers read the state of each record before they acknowledge its message.
"""

from __future__ import annotations

import logging

from dledger.client.consumer.unsent_inputs import latest_call
from dledger.errors import InvalidParameterError
from dledger.message import ReceivedMessage
from dledger.message.delivery_state import DeliveryState, OutputState, RecordState, settler_of

logger = logging.getLogger("dledger.inbox")


class Watch:
    """The watch over one record of a message, from its insert to the end of its transaction."""

    def __init__(self, message: ReceivedMessage, identity: str = "") -> None:
        self._message, self._identity = message, identity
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
        """Whether the handler has failed, or has asked for another delivery or a dead letter."""
        return (
            self._state.has_failed
            or self._state.give_backs > 0
            or self._state.is_give_back_requested
            or self._message.is_nacked
        )

    def refusal(self) -> InvalidParameterError | None:
        """Return the error that keeps the record from being committed, if there is one."""
        message = self._message
        remedy = "roll back the transaction or a savepoint"
        if message.is_nacked:
            cause = "nack()"
        elif self._state.has_failed:
            cause = "its processing has failed"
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

    @property
    def is_abandoned(self) -> bool:
        """Whether the record keeps the message from being acknowledged."""
        return (self._state.records or {}).get(self._identity) is RecordState.ABANDONED

    def accept_rollback(self) -> None:
        """Note that the application knows of the rollback that has abandoned the record."""
        if self.is_abandoned and not self.is_given_back:
            records = self._state.records or {}
            self._state.records = {**records, self._identity: RecordState.ROLLED_BACK}

    def note(self, record: RecordState | None) -> None:
        """Note the new state of the record, or None if it is committed."""
        records = dict(self._state.records or {})
        is_abandoned = records.pop(self._identity, None) is RecordState.ABANDONED
        if is_abandoned and (self.is_given_back or record is RecordState.ROLLED_BACK):
            return
        self._state.records = {**records, self._identity: record} if record else records
        if record is RecordState.ABANDONED and self._state.number and not settler_of(self._state):
            logger.warning(
                "the inbox record of another process's message was not committed; that process "
                "acknowledges it unless it gets an exception or the message back: id=%s",
                self._message.message_id,
            )
