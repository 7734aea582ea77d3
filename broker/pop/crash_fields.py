"""The fields of a pop's response that say which redeliveries follow a crash."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache, partial

from broker.context import BrokerContext
from broker.messages.dead_letters import is_exhausted
from broker.pop.request_state import Run
from broker.pop.selection import SelectedMessage
from broker.replicated.attempts import EXTRA_ATTEMPTS_MAX, crash_count
from broker.replicated.feature_levels import Level
from broker.replicated.pop_table import RunKey, queue_key, run_row
from broker.scheduling.waiting_requests import WaitingRequest
from dledger.codes import EXT_CRASHES, EXT_GIVEN_BACK
from dledger.message import stored_reconsume_times


def crash_fields(
    context: BrokerContext, pop: WaitingRequest, runs: Iterable[Run], pop_ms: int
) -> dict[str, str]:
    """Return EXT_CRASHES and EXT_GIVEN_BACK for leased messages, as far as the pop asks."""
    store, asked = context.store, pop.command.ext
    if store.level < Level.GROUP_FILTERS or not (EXT_CRASHES in asked or EXT_GIVEN_BACK in asked):
        return {}
    crashed, given_back = [], []
    for queue_id, start, messages in runs:
        if not (again := [each for each in messages if each.earlier]):
            continue
        queue = queue_key(pop.group, pop.topic.topic_id, queue_id)
        row = run_row(store.rows, queue, RunKey(start, pop_ms))
        for message in again:
            place = f"{queue_id}:{context.numbering.outward(message.offset)}"
            if count := crash_count(row.history_of(message.offset - start)) if row else 0:
                stored = cache(partial(_stored_count, context, message))
                counts = range(message.earlier + 1, message.earlier - EXTRA_ATTEMPTS_MAX, -1)
                last = sum(is_exhausted(store.group(pop.group), each, stored) for each in counts)
                crashed.append(f"{place}:{count}:{last}")
            elif row:
                given_back.append(place)
    fields = {EXT_CRASHES: ",".join(crashed)} if EXT_CRASHES in asked else {}
    if given_back and EXT_GIVEN_BACK in asked:
        fields[EXT_GIVEN_BACK] = ",".join(given_back)
    return fields


def _stored_count(context: BrokerContext, message: SelectedMessage) -> int:
    return stored_reconsume_times(context.log.read(message.physical_offset, message.size_bytes))
