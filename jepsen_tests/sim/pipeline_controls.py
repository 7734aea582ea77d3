"""Faults planted in deduplication ids, ack-and-send and the outbox."""

from __future__ import annotations

import asyncio
from typing import Any

from msgspec.structs import replace

from broker.ack_and_send import handler
from broker.ack_and_send.rounds import Completion, CompletionRounds
from broker.dedup.admission import Admission, Found
from broker.dedup.homes import Homes
from broker.dedup.peers import attempt
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.dedup_table import IdRow, attached_ids
from broker.replicated.id_covers import Covers
from dledger.client.consumer import pulled_inputs
from dledger.client.consumer.leasing_consumer import LeasingConsumer
from dledger.message import ReceivedMessage
from dledger.outbox import envelope
from dledger.outbox.rows import Row
from dledger.remoting.bodies.dedup import AckAndSendResult, FoundIds, IdQuery
from jepsen_tests.sim.regression_controls import Regression, application_fault

_LATE_S = 5.0  # within the time of a sync, too few seeds repeat an id
_on_serving: Any = Admission.on_serving
_changes_for: Any = Covers.changes_for
_register: Any = Homes.register
_propose: Any = CompletionRounds._propose


def _serve_with_empty_index(self: Admission, term: int) -> None:
    _on_serving(self, term)
    ids = self._context.store.ids
    ids.roll()
    ids.remove(list(ids.parts))
    ids.may_have_gaps = False


def _id_of_delivery(message: ReceivedMessage) -> str:
    return f"{message.offset_message_id} {asyncio.get_running_loop().time()}"


def _short_lived_mark(row: IdRow) -> AttachedCommand:
    return attached_ids(replace(row, expires_ms=1))


def _first_of_round_only(
    self: CompletionRounds, each: Completion, found: Found, has_room: bool
) -> None:
    if has_room and self._in_flight:
        each.finish(AckAndSendResult([None] * len(each.sends), is_acknowledged=False))
    else:
        _propose(self, each, found, has_room)


def _changes_without_gaps(self: Covers, *arguments: Any) -> Covers:
    return Covers(_changes_for(self, *arguments).peers)


async def _register_later(self: Homes, query: IdQuery, digests: list[bytes]) -> FoundIds:
    async def register() -> None:
        await asyncio.sleep(_LATE_S)
        await attempt(_register(self, query, digests), 5.0)

    self._context.tasks.spawn(register(), "dedup-covers")
    topics = [topic for ids in query.topics if (topic := self._context.store.topic(ids.topic))]
    views = [(topic, view) for topic in topics if (view := self.view(topic))]
    uncovered = {topic.name: self.uncovered(topic, view) for topic, view in views}
    return FoundIds({}, False, await self.pointers(digests), uncovered)


PIPELINE_FAULTS: dict[str, Regression] = {
    "ids-forgotten": application_fault(
        "a new leader knows only the deduplication ids of its own term",
        "dedup-id crashes",
        (Admission, "on_serving", _serve_with_empty_index),
    ),
    "earlier-ids-overlooked": application_fault(
        "the homes of a new view overlook the ids and claims of the former view",
        "id-homes add-broker-group",
        (Covers, "changes_for", _changes_without_gaps),
    ),
    "pointer-after-response": application_fault(
        "a home responds before it has committed the pointer",
        "id-homes crashes",
        (Homes, "register", _register_later),
    ),
    "input-id-changes": application_fault(
        "ack-and-send does not recognize an input that is pulled again",
        "ack-and-send push reset",
        (pulled_inputs, "input_id", _id_of_delivery),
    ),
    "second-set-stored": application_fault(
        "only the ids of the outputs recognize an input, so other outputs are stored too",
        "ack-and-send reset",
        (handler, "attached_ids", _short_lived_mark),
    ),
    "failed-input-acked": application_fault(
        "a simple consumer acknowledges an input whose ack-and-send failed",
        "ack-and-send simple",
        (LeasingConsumer, "_refusal", lambda _self, _message: None),
    ),
    "round-completes-one-input": application_fault(
        "the later inputs of a round of ack-and-sends are taken for repetitions of the first",
        "ack-and-send",
        (CompletionRounds, "_propose", _first_of_round_only),
    ),
    "relay-without-ids": application_fault(
        "the relay of an outbox sends rows without their deduplication ids",
        "outbox",
        (Row, "decode", lambda row: envelope.decode(row.message)),
    ),
}
