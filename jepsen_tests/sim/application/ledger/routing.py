"""The rules for Celery's exchanges, from "Queues and bindings" in `docs/how-to/celery.md`.

An acknowledged task reaches every queue with a matching binding that was confirmed before its send,
and no other. A change that overlaps the send allows either outcome.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator

from jepsen_tests.sim.application.ledger.journal import LOSING, Journal, QueueChange, Task
from jepsen_tests.sim.application.scenario import EXCHANGES, AddBrokerGroup


def matches(binding: QueueChange, task: Task) -> bool:
    """Return whether a binding selects a task, by the rules of AMQP."""
    kind = EXCHANGES[task.exchange]
    if binding.exchange != task.exchange or kind == "fanout":
        return binding.exchange == task.exchange
    if kind == "direct":
        return binding.routing_key == task.routing_key
    wildcards = {"*": r"\.[^.]*", "#": r"(\.[^.]*)*"}
    words = binding.routing_key.split(".")
    pattern = "".join(wildcards.get(word, re.escape(f".{word}")) for word in words)
    return re.fullmatch(pattern, f".{task.routing_key}") is not None


def owed(journal: Journal) -> Iterator[tuple[str, Task]]:
    """Yield each queue with each task that has yet to reach its worker."""
    for queue in journal.scenario.queues:
        for task in journal.tasks.values():
            is_due = task.status == "acknowledged" and not journal.receipts[queue, task.id]
            if is_due and _must_reach(journal, task, queue):
                yield queue, task


def routed(journal: Journal) -> Iterator[str]:
    """An acknowledged task reaches every queue that was bound for it."""
    for queue, task in owed(journal):
        yield f"{queue} was bound, but never got {_describe(task)}"


def not_misrouted(journal: Journal) -> Iterator[str]:
    """A task reaches no queue that was not bound for it, and a refused task reaches none."""
    for (queue, task_id), receipts in journal.receipts.items():
        task = journal.tasks[task_id]
        if receipts and task.status == "refused":
            yield f"{queue} got {_describe(task)} after: {task.error}"
        elif receipts and not _may_reach(journal, task, queue, receipts[0].at_s):
            yield f"{queue} was not bound, but got {_describe(task)}"


def queue_deletions(journal: Journal) -> Iterator[str]:
    """A worker that starts after the deletion of its queue gets no task from before."""
    for (queue, task_id), receipts in journal.receipts.items():
        task = journal.tasks[task_id]
        for deletion in _changes(journal, queue, "delete") if task.status == "acknowledged" else ():
            is_late = any(each.started_s > deletion.done_s for each in receipts)
            if (
                is_late
                and task.end_s < deletion.begin_s
                and not _is_lost(journal, deletion.begin_s)
                and not any(
                    each.begin_s >= deletion.done_s
                    and _may_be_backdated(journal, each, receipts[-1].at_s)
                    for each in _bindings(journal, task, queue)
                )
            ):
                yield f"{queue} was deleted at {deletion.done_s:.2f} s, but got {_describe(task)}"


def _must_reach(journal: Journal, task: Task, queue: str) -> bool:
    def is_deleted(since_s: float) -> bool:
        deletions = _changes(journal, queue, "delete")
        return _is_lost(journal, since_s) or any(each.end_s > since_s for each in deletions)

    if _is_addressed(task, queue):
        return not is_deleted(task.begin_s)
    return any(
        binding.done_s < task.begin_s
        and not is_deleted(binding.begin_s)
        and not any(
            each.begin_s < task.end_s and each.end_s > binding.begin_s
            for each in _removals(journal, binding)
        )
        for binding in _bindings(journal, task, queue)
    )


def _may_reach(journal: Journal, task: Task, queue: str, received_s: float) -> bool:
    stored_s = task.end_s if task.status == "acknowledged" else received_s
    return _is_addressed(task, queue) or any(
        (binding.begin_s < stored_s or _may_be_backdated(journal, binding, received_s))
        and not any(
            binding.end_s < each.begin_s
            and each.done_s < task.begin_s
            and not _is_lost(journal, each.begin_s)
            for each in _removals(journal, binding)
        )
        for binding in _bindings(journal, task, queue)
    )


def _may_be_backdated(journal: Journal, binding: QueueChange, by_s: float) -> bool:
    """Return whether a binding may also apply to an earlier task, in the documented cases."""
    if binding.begin_s > by_s:
        return False
    if journal.find(*LOSING, during=(0.0, by_s)):
        return True  # it may replace a lost one, or the task may have been recovered
    # A broker group that misses a binding copies it later, and does not know since when it holds.
    # One that is starting to join the cluster makes a new exchange provisional.
    scenario = journal.scenario
    is_growing = any(isinstance(step, AddBrokerGroup) for step in scenario.steps)
    return bool(scenario.faults or is_growing) and scenario.has_several_broker_groups


def _is_addressed(task: Task, queue: str) -> bool:
    """Return whether a task goes straight to the queue of its exchange's name."""
    return task.exchange == task.routing_key == queue


def _changes(journal: Journal, queue: str, action: str) -> list[QueueChange]:
    return [each for each in journal.queue_changes if (each.queue, each.action) == (queue, action)]


def _bindings(journal: Journal, task: Task, queue: str) -> list[QueueChange]:
    return [each for each in _changes(journal, queue, "bind") if matches(each, task)]


def _removals(journal: Journal, binding: QueueChange) -> list[QueueChange]:
    """Return the attempts to remove a binding, alone or with its queue."""
    return _changes(journal, binding.queue, "delete") + [
        each
        for each in _changes(journal, binding.queue, "unbind")
        if (each.exchange, each.routing_key) == (binding.exchange, binding.routing_key)
    ]


def _is_lost(journal: Journal, at_s: float) -> bool:
    """Return whether a restore or a forced switch may have undone what happened at a time."""
    return bool(journal.find(*LOSING, during=(at_s, math.inf)))


def _describe(task: Task) -> str:
    return f"{task.id}, sent to {task.exchange} as {task.routing_key!r} at {task.begin_s:.2f} s"
