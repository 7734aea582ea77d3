"""The fields and the body of the response to a pop. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from broker.pop.request_state import PopRequest, Run
from dledger.codes import EXT_CAPABILITIES, EXT_STOCK, RequestCode
from dledger.message import (
    ORDER_REVIVE_QUEUE,
    STOCK_REVIVE_QUEUE,
    encode_message_offsets,
    encode_order_counts,
    encode_start_offsets,
    stored_reconsume_times,
    with_reconsume_times,
)

_CAPABILITIES: Final = f"{RequestCode.POLLING_INFO:d},{RequestCode.ACKS_CONFIRMED:d}"


def response_fields(
    request: PopRequest, runs: Sequence[Run], pop_ms: int, base: int = 0
) -> dict[str, str]:
    """Return the fields from which a client builds its receipt handles. `base` is `Numbering`'s."""
    topic, order, asked = request.topic.name, request.criteria.order, request.command.ext
    revive_queue = STOCK_REVIVE_QUEUE if request.is_stocked else ORDER_REVIVE_QUEUE if order else 0
    ext = {
        "popTime": str(pop_ms),
        "invisibleTime": str(request.invisible_ms),
        "restNum": str(request.rest if runs else 0),
        "reviveQid": str(revive_queue),
    }
    if EXT_CAPABILITIES in asked:
        ext[EXT_CAPABILITIES] = _CAPABILITIES
    if not runs:
        return ext
    ext["startOffsetInfo"] = encode_start_offsets([(topic, at, base + it) for at, it, _ in runs])
    if EXT_STOCK not in asked:  # only RocketMQ's clients need it
        ext["msgOffsetInfo"] = encode_message_offsets(
            (topic, run.queue_id, [base + it.offset for it in run.messages]) for run in runs
        )
    if order:
        counts = [
            (topic, at, base + it.offset, it.earlier) for at, _, found in runs for it in found
        ]
        if counts := [each for each in counts if each[-1]]:
            ext["orderCountInfo"] = encode_order_counts(counts)
    return ext


def body_of(
    runs: Sequence[Run], read: Callable[[int, int], memoryview]
) -> list[memoryview | bytes]:
    """Return the response body: the stored messages with updated reconsume counts."""
    spans: list[list[int]] = []  # offset, size and earlier deliveries; adjacent new ones share one
    end = -1
    for run in runs:
        for _, at, size_bytes, earlier in run.messages:
            if at == end and not earlier:
                spans[-1][1] += size_bytes
            else:
                spans.append([at, size_bytes, earlier])
            end = -1 if earlier else at + size_bytes
    return [redelivered(read(at, size_bytes), earlier) for at, size_bytes, earlier in spans]


def redelivered(stored: memoryview, earlier: int) -> memoryview | bytes:
    """Return a stored message with its earlier deliveries added to its reconsume count."""
    if not earlier:
        return stored
    return with_reconsume_times(stored, stored_reconsume_times(stored) + earlier)
