"""Faults planted in deduplication ids, ack-and-send and the outbox."""

from __future__ import annotations

import asyncio
from typing import Any

from msgspec.structs import replace

from broker.ack_and_send import handler
from broker.dedup.admission import Admission
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.dedup_table import IdRow, attached_ids
from dledger.client.consumer import pulled_inputs
from dledger.client.consumer.leasing_consumer import LeasingConsumer
from dledger.client.consumer.unsent_inputs import UnsentInputs
from dledger.message import ReceivedMessage
from dledger.outbox.rows import Row
from jepsen_tests.planted_faults.pipelines import decode_without_id
from jepsen_tests.sim.regression_controls import Regression, aimed, patched

_on_serving: Any = Admission.on_serving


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


_PIPELINE = aimed(features=("pipeline",))

PIPELINE_FAULTS: dict[str, Regression] = {
    "ids-forgotten": Regression(
        text="a new leader knows only the deduplication ids of its own term",
        patches=patched((Admission, "on_serving", _serve_with_empty_index)),
        aim=_PIPELINE,
    ),
    "input-id-changes": Regression(
        text="ack-and-send does not recognize an input that is pulled again",
        patches=patched((pulled_inputs, "input_id", _id_of_delivery)),
        aim=_PIPELINE,
    ),
    "second-set-stored": Regression(
        text="only the ids of the outputs recognize an input, so other outputs are stored too",
        patches=patched((handler, "attached_ids", _short_lived_mark)),
        aim=_PIPELINE,
    ),
    "failed-input-committed": Regression(
        text="a push consumer acknowledges an input whose ack-and-send failed",
        patches=patched((UnsentInputs, "awaits_outputs", lambda _self, _message: False)),
        aim=_PIPELINE,
    ),
    "failed-input-acked": Regression(
        text="a simple consumer acknowledges an input whose ack-and-send failed",
        patches=patched((LeasingConsumer, "_refusal", lambda _self, _message: None)),
        aim=_PIPELINE,
    ),
    "relay-without-ids": Regression(
        text="the relay of an outbox sends rows without their deduplication ids",
        patches=patched((Row, "decode", decode_without_id)),
        aim=_PIPELINE,
    ),
}
