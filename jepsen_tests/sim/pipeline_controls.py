"""Faults planted in deduplication ids, ack-and-send and the outbox."""

from __future__ import annotations

import asyncio
from typing import Any

from broker.dedup.admission import Admission
from dledger.client.consumer import pulled_inputs
from dledger.message import ReceivedMessage
from dledger.outbox.rows import Row
from jepsen_tests.planted_faults.pipelines import decode_without_id
from jepsen_tests.sim.regression_controls import Regression, aimed, patched

_on_serving: Any = Admission.on_serving


def _serve_with_empty_index(self: Admission, term: int) -> None:
    _on_serving(self, term)
    self._table._index._buckets.clear()


def _id_of_delivery(message: ReceivedMessage) -> str:
    return f"{message.offset_message_id} {asyncio.get_running_loop().time()}"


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
    "relay-without-ids": Regression(
        text="the relay of an outbox sends rows without their deduplication ids",
        patches=patched((Row, "decode", decode_without_id)),
        aim=_PIPELINE,
    ),
}
