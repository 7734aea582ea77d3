"""The consumer group page: each queue's consumer, its lag and the cause of the lag."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from starlette.requests import Request
from starlette.responses import Response

from cli.diagnosis.reasons import Reason, Reasons, State
from cli.web.context import Console
from cli.web.sessions import Session
from dledger.codes import RETRY_PREFIX
from dledger.errors import DLedgerError, GroupNotFoundError

if TYPE_CHECKING:
    from dledger.client.admin.backlogs import GroupStanding
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.dead_letters import DeadLetter
    from dledger.remoting.bodies.backlogs import QueueBacklog, TimerInfo

LETTERS_SHOWN: Final = 20
TOPICS_SHOWN: Final = 10
_ORDER: Final = (State.STUCK, State.WAITING, State.MOVING, State.DONE)


@dataclass(frozen=True, kw_only=True)
class QueueRow:
    """A consumer group's progress in one queue.

    Attributes:
        why: The reason that the next message has not been consumed.
        at: The offset of the next message.
        behind: The lag in messages.
        is_retry: Whether the queue belongs to a retry topic.
    """

    broker_name: str
    queue: QueueBacklog
    why: Reason
    owner: str
    at: int
    behind: int
    is_retry: bool


async def group(console: Console, request: Request, session: Session) -> Response:
    """Render a consumer group."""
    name = request.query_params.get("name", "")
    admin = session.viewer.admin
    group_status, (letters, letter_count) = await asyncio.gather(
        admin.waiting().standing(name), newest_dead_letters(admin, name)
    )
    reasons = Reasons(group_status)
    rows = queue_rows(group_status, reasons)
    if group_status.config is None and not rows and not group_status.held:
        raise GroupNotFoundError(f"there is no consumer group {name}")
    retries: list[TimerInfo] = [
        t for each in group_status.retries.found.values() for t in each.timers
    ]
    waiting = [row for row in rows if row.behind]
    oldest = min((row for row in waiting if row.queue.next_ms), key=_age, default=None)
    return console.render(
        "group.html",
        request,
        session,
        name=name,
        group_status=group_status,
        now_ms=reasons.now_ms,
        waiting=waiting,
        others=[row for row in rows if not row.behind],
        behind=sum(row.behind for row in rows),
        oldest=oldest,
        retries=sorted(retries, key=lambda timer: timer.deliver_ms),
        topics=sorted({row.queue.topic for row in rows if not row.is_retry})[:TOPICS_SHOWN],
        letters=letters,
        letter_count=letter_count,
        members=_members(group_status),
        connections=group_status.connections,
    )


async def newest_dead_letters(admin: AsyncAdmin, name: str) -> tuple[list[DeadLetter], int]:
    """Return a consumer group's latest dead letters, newest first, and their total number."""
    found: list[DeadLetter] = []
    count = 0
    try:
        for queue in await admin.dead_letters().queues(name):
            count += queue.count
            start = max(0, queue.offset_max - LETTERS_SHOWN)
            found += [letter async for letter in admin.dead_letters().read(queue, start)]
    except DLedgerError:
        return [], count  # the user may lack permission to read the dead letters
    found.sort(key=lambda letter: -letter.message.store_timestamp_ms)
    return found[:LETTERS_SHOWN], count


def queue_rows(group_status: GroupStanding, reasons: Reasons) -> list[QueueRow]:
    """Return a consumer group's queues, with the stuck queues first."""
    rows = []
    for broker_name, backlog in group_status.backlogs.found.items():
        for queue in backlog.queues:
            at = max(queue.offset, queue.offset_min)
            rows.append(
                QueueRow(
                    broker_name=broker_name,
                    queue=queue,
                    why=reasons.of_queue(broker_name, queue),
                    owner=reasons.owner(broker_name, queue),
                    at=at,
                    behind=queue.lag,
                    is_retry=queue.topic.startswith(RETRY_PREFIX),
                )
            )
    return sorted(rows, key=lambda r: (_ORDER.index(r.why.state), _age(r), r.queue.queue_id))


def _age(row: QueueRow) -> int:
    return row.queue.next_ms


def _members(group_status: GroupStanding) -> list[dict[str, object]]:
    """Return the online members and the number of assigned queues that each reports."""
    members: dict[str, dict[str, object]] = {}
    seen_ms: dict[str, int] = {}
    for backlog in group_status.backlogs.found.values():
        for member in backlog.members:
            held = group_status.held.get(member.client_id)
            if member.last_seen_ms > seen_ms.get(member.client_id, -1):
                seen_ms[member.client_id] = member.last_seen_ms
                members[member.client_id] = {
                    "id": member.client_id,
                    "address": member.address,
                    "language": member.language,
                    "seen_ms": member.last_seen_ms,
                    "queues": None if held is None else len(held.queues),
                }
    return [members[name] for name in sorted(members)]
