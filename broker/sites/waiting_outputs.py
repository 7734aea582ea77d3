"""The outputs of ack-and-send that a superseded replica has yet to forward to other broker groups.

They are in no queue. The state has those up to its applied index, and the log the later ones.
"""

from __future__ import annotations

from collections.abc import Iterator

from broker.replicated import pending_outputs
from broker.replicated.attached_commands import DecodedAttachedCommand, decode_attached
from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.pending_outputs import ATTACHED_PIECE, Destination
from broker.replicated.state_machine import Buffer
from dledger.message import ReceivedMessage
from dledger.message.properties import decode_properties
from dledger.message.records import inflate
from dledger.remoting.bodies.dedup import OutputSet
from dledger.remoting.bodies.migration import decode_body
from store.state.feature_tables import RowReader


class WaitingOutputs:
    """The pending outputs of a state, changed by the entries that follow it."""

    def __init__(self, rows: RowReader) -> None:
        self._newest = pending_outputs.counts(rows)[0]
        self._sets: dict[Destination, dict[int, bytes]] = {
            destination: dict(pending_outputs.sets(rows, destination))
            for destination in pending_outputs.destinations(rows)
        }

    def apply(self, body: Buffer) -> None:
        """Apply the next entry."""
        match body[0]:
            case CommandType.MESSAGES_WITH_COMMANDS:
                for attached in decode_attached(body)[0]:
                    self._add(attached)
            case CommandType.COMPLETE_INPUT:
                for attached in decode_entry(body).decoded():
                    self._add(attached)
            case CommandType.OUTPUTS_FORWARDED:
                command = decode_entry(body)
                sets = self._sets.get(command.destination, {})
                for number in [each for each in sets if each <= command.number]:
                    del sets[number]

    def messages(self) -> Iterator[tuple[ReceivedMessage, str]]:
        """Yield each output with its deduplication id, each destination's in order."""
        for destination, sets in self._sets.items():
            for outputs in (decode_body(data, OutputSet) for data in sets.values()):
                for output in outputs.outputs:
                    message = ReceivedMessage(
                        topic=output.topic,
                        body=output.body,
                        properties=decode_properties(output.properties.encode()),
                        queue_id=output.queue_id,
                        flag=output.flag,
                        sys_flag=output.sys_flag,
                        born_timestamp_ms=outputs.born_timestamp_ms,
                        broker_name=destination.broker_name,
                    )
                    inflate(message)
                    yield message, output.dedup_id

    def _add(self, attached: DecodedAttachedCommand) -> None:
        if attached.kind == ATTACHED_PIECE:
            piece = pending_outputs.decode_piece(attached.payload)
            self._newest += piece.index == 0
            sets = self._sets.setdefault(piece.destination, {})
            sets[self._newest] = sets.get(self._newest, b"") + piece.data
