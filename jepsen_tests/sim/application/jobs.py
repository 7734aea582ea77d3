"""The states of jobs: their features, the operator's changes, and the check of their counters."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker.replicated.attempts import Phase
from broker.replicated.pop_table import RunRow
from dledger.client.admin.client import AsyncAdmin
from dledger.errors import DLedgerError
from dledger.model import MessageQueue
from jepsen_tests.sim.application.draft import SECONDS, Draft
from jepsen_tests.sim.application.ledger.journal import Copy, Journal, Operation
from jepsen_tests.sim.application.payloads import id_of
from jepsen_tests.sim.application.scenario import LEASING, ChangeJobs, Group, PauseGroup
from jepsen_tests.sim.world import definite
from store.state.feature_tables import POP

if TYPE_CHECKING:
    from jepsen_tests.sim.application.cluster import SimulatedCluster

_SNOOZE_S: Final = 2.0
_POLLS: Final = 10
_POLL_S: Final = 0.1
_ROWS_MAX: Final = 1 << 20
_RUN_KEY_BYTES: Final = 16


def draw_snoozes(draft: Draft) -> None:
    """Let workers snooze jobs. A message from `receive` can be snoozed only in a block."""
    for at, group in enumerate(draft.groups):
        if group.kind in LEASING:
            automatic = group.automatic or ("" if group.has_blocks else "handler")
            retry_max = draft.random.choice((0, 1, 16))
            draft.groups[at] = replace(group, automatic=automatic, snoozes=0.4, retry_max=retry_max)


def draw_time_limits(draft: Draft) -> None:
    """Give handlers a time limit, and messages that exceed it."""
    for at, group in enumerate(draft.groups):
        if group.kind != "pull" and not group.manual_ack and group.automatic != "loops":
            draft.groups[at] = replace(group, automatic="handler", timeout_s=1.0, hangs=0.3)


def draw_changes(*actions: str) -> Callable[[Draft], None]:
    """Return a draw of the operator's changes, for groups whose jobs fail and hang."""

    def draw(draft: Draft) -> None:
        random = draft.random
        draft.change_groups(LEASING, fails=(0.6,), hangs=(0.0, 0.3))
        for group in draft.groups_of(*LEASING)[:2] * 3:
            action, is_all = random.choice(actions), random.random() < 0.3
            draft.add(ChangeJobs, group=group.name, action=action, is_all=is_all)

    return draw


def draw_pauses(draft: Draft) -> None:
    """Pause most consumer groups. Those that no step resumes are resumed after the last step."""
    for at in draft.some(len(draft.groups)):
        name = draft.groups[at].name
        at_s = draft.add(PauseGroup, group=name).at_s + draft.random.uniform(0.5, SECONDS)
        if at_s < SECONDS:
            draft.add(PauseGroup, at_s=at_s, group=name, is_paused=False)


async def change(cluster: SimulatedCluster, admin: AsyncAdmin, step: ChangeJobs) -> None:
    """Try a change once, preferably while a job runs or waits. Record it if it may have acted."""
    journal = cluster.journal
    group, random = journal.scenario.group(step.group), Random(f"jobs/{step}")
    for _ in range(_POLLS):
        if started := _unfinished(journal, group, is_started=True):
            break
        await asyncio.sleep(_POLL_S)
    copies = random.choice((started, started, [])) or _unfinished(journal, group, is_started=False)
    if not (copies := copies or started):
        return
    copy, delay = random.choice(copies), [_SNOOZE_S] * (step.action == "snooze")
    operation = Operation(action=step.action, begin_s=journal.now(), group=group.name)
    journal.operations.append(operation)
    try:
        if step.is_all:
            count = await getattr(admin.jobs(), f"{step.action}_all")(group.name, *delay)
        else:
            operation.letter, operation.key = copy.position, copy.id
            base = cluster.censuses[copy.position.broker_name].base
            count = await _change_one(admin, step, copy, base, delay)
    except DLedgerError as error:
        if step.is_all or not definite(error):
            return
        count = 0
    operation.end_s = journal.now()
    if count:
        operation.done_s = operation.end_s
    elif not journal.scenario.faults:  # else the response to its first attempt may be lost
        journal.operations.remove(operation)


async def _change_one(
    admin: AsyncAdmin, step: ChangeJobs, copy: Copy, base: int, delay: list[float]
) -> bool:
    broker_name, topic, queue_id, offset = copy.position
    queue = MessageQueue(topic, broker_name, queue_id)
    message = await admin.waiting().message_at(queue, base + offset)
    if message is None or id_of(message.body) != copy.id:
        return False
    return bool(await getattr(admin.jobs(), step.action)(step.group, message, *delay))


def _unfinished(journal: Journal, group: Group, *, is_started: bool) -> list[Copy]:
    return [
        copy
        for sent in journal.sent.values()
        if sent.topic in group.topics
        and bool(deliveries := journal.deliveries[group.name, sent.id]) == is_started
        and all(each.processed_s == math.inf for each in deliveries)
        for copy in journal.originals(sent)
        if copy.removal is None and group.name not in copy.passed_s
    ]


def miscounted_retries(rows: Any) -> str:
    """Return how the counters of waiting retries differ from their rows, or ""."""
    waiting = Counter[bytes]()
    for key, raw in rows.scan(POP, b"r", limit=_ROWS_MAX):
        run, queue = msgspec.msgpack.decode(raw, type=RunRow), key[1:-_RUN_KEY_BYTES]
        if run.phase == Phase.WAITING:
            waiting[b"N" + queue] += 1
            waiting[b"E" + queue + run.error_id.encode()] += bool(run.error_id)
    stored = (row for prefix in (b"N", b"E") for row in rows.scan(POP, prefix, limit=_ROWS_MAX))
    counted = {key: msgspec.msgpack.decode(raw)[0] for key, raw in stored}
    return "" if counted == +waiting else f"the counters are {counted}, but the rows {+waiting}"
