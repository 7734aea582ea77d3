"""Tasks that wait in the broker for their time: what they are, and how they are taken back."""

from __future__ import annotations

import datetime
import json
import logging
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from dledger.celery.cluster_client import Link
from dledger.celery.naming import Names
from dledger.celery.payload import encode_key
from dledger.errors import DLedgerError, TooLateToRecallError
from dledger.message import RecallHandle

logger = logging.getLogger(__name__)

COUNT_MAX: Final = 1000


class WaitingTask(NamedTuple):
    """A task that is not due yet. `due` is in UTC."""

    task_id: str
    name: str
    queue: str
    due: datetime.datetime


async def waiting_tasks(link: Link, names: Names, count_max: int) -> tuple[list[WaitingTask], bool]:
    """Returns tasks of an application that wait, the first due first, and whether these are all."""
    parts = await link.admin.waiting().timers(count_max=COUNT_MAX)
    found = []
    is_whole = not parts.missing
    for timers in parts.found.values():
        is_whole = is_whole and timers.is_whole
        for timer in timers.timers:
            queue = names.queue_of(timer.topic)
            # What else is delayed in the cluster has no task's id as its unique key.
            if queue is not None and timer.keys and timer.keys == timer.unique_key:
                due = datetime.datetime.fromtimestamp(timer.deliver_ms / 1000, datetime.UTC)
                found.append(WaitingTask(timer.keys, unquote(timer.tags), queue, due))
    found.sort(key=lambda task: task.due)
    return found[:count_max], is_whole and len(found) <= count_max


async def recall(link: Link, task_ids: Iterable[str]) -> list[str]:
    """Takes tasks back that wait for their time; returns which: they will certainly never run."""
    recalled = []
    for task_id in task_ids:
        key = encode_key(task_id)
        parts = await link.admin.waiting().timers(unique_key=key)
        for broker_name, timers in parts.found.items():
            # One recall takes back all that a topic has of it.
            for topic, deliver_ms in {t.topic: t.deliver_ms for t in timers.timers}.items():
                handle = RecallHandle(topic, broker_name, deliver_ms, key).encode()
                try:
                    await link.producer.recall(handle)
                except TooLateToRecallError:
                    continue  # it is on its way to a worker, who has heard that it is revoked
                recalled.append(task_id)
    return list(dict.fromkeys(recalled))


def revoked_by(payload: Mapping[str, Any]) -> list[str]:
    """Returns which tasks a control command revokes; none for all other commands."""
    try:
        command = json.loads(payload["body"])
        if command["method"] != "revoke":
            return []
        given = command["arguments"]["task_id"]
    except (ValueError, TypeError, KeyError):
        return []
    task_ids = [given] if isinstance(given, str) else given
    return [each for each in task_ids if isinstance(each, str)] if task_ids else []


def revoke(link: Link, payload: Mapping[str, Any]) -> None:
    """Sees to it that tasks revoked by a command do not wait in the broker any more.

    Workers keep in mind what is revoked, but not across a restart, and some tasks wait for weeks.
    """
    task_ids = revoked_by(payload)
    if not task_ids:
        return
    try:
        recalled = link.run(recall(link, task_ids))
    except DLedgerError as error:
        logger.warning("revoked tasks may still wait in the broker: %s", error)
        return
    for task_id in recalled:
        _mark_as_revoked(task_id)


def _mark_as_revoked(task_id: str) -> None:
    """Has whoever waits for the result hear of it: no worker will say so."""
    from celery import current_app

    try:
        current_app.backend.mark_as_revoked(task_id, "revoked")
    except Exception as error:  # whatever the backend's library raises
        logger.warning("result not marked as revoked: task=%s error=%r", task_id, error)
