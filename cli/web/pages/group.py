"""The consumer group page: each queue's consumer, its lag and the cause of the lag."""

from __future__ import annotations

import asyncio
from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response

from cli.diagnosis.group_report import QueueRow, explain_group
from cli.web.charts import charts
from cli.web.context import Console
from cli.web.listing import Listing
from cli.web.pages.delayed_and_half_messages import timer_listing
from cli.web.sessions import Session
from dledger.codes import RETRY_PREFIX
from dledger.errors import BrokerResponseError, GroupNotFoundError
from dledger.findings import Kind
from dledger.message.dead_letter_ids import dead_letter_id, with_dead_letter_id
from dledger.remoting.bodies.admin import PROP_LAST_ERROR, PROP_PAUSED

if TYPE_CHECKING:
    from dledger.client.admin.backlogs import GroupStanding
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.dead_letters import DeadLetter, DeadLetterQueue

LETTERS_SHOWN: Final = 10
EVENTS_SHOWN: Final = 10
TOPICS_SHOWN: Final = 10


class MemberRow(NamedTuple):
    """An online consumer. `queues` is None if it does not report them."""

    id: str
    address: str
    language: str
    seen_ms: int
    queues: int | None
    is_paused: bool
    last_error: str


class Letters(NamedTuple):
    """A consumer group's newest dead letters, each with whether it was replayed.

    Attributes:
        total: The number of all dead letters, or None if it is unknown.
        error: The reason if they could not be read.
    """

    newest: list[tuple[DeadLetter, bool]]
    total: int | None
    error: str = ""


async def group(console: Console, request: Request, session: Session) -> Response:
    """Render a consumer group."""
    name = request.query_params.get("name", "")
    admin = session.viewer.admin
    report, letters, overview = await asyncio.gather(
        explain_group(admin, name), newest_dead_letters(admin, name), session.viewer.overview()
    )
    status, waiting, history = report.status, report.lagging, report.history
    rows = [*waiting, *report.others]
    if status.config is None and not rows and not status.held:
        raise GroupNotFoundError(f"no available broker has consumer group {name}")
    path, query = request.url.path, request.query_params
    retries, backlogs = status.retries.found.values(), status.backlogs.found.values()
    return console.render(
        "group.html",
        request,
        session,
        missing=report.missing,
        name=name,
        report=report,
        now_ms=report.now_ms,
        waiting=_queue_listing(request, waiting, "lag-"),
        others=_queue_listing(request, report.others, "queue-"),
        in_flight=sum(row.queue.in_flight for row in waiting),
        oldest_ms=min(filter(None, (row.queue.next_ms for row in waiting)), default=0),
        losses=report.losses,
        retries=timer_listing(request, retries),
        is_paused=any(hold.kind == Kind.PAUSED for each in backlogs for hold in each.holds),
        waiting_jobs=sum(row.queue.retries for row in rows),
        scheduled=sum(each.topic_total or len(each.timers) for each in retries),
        topics=sorted({row.queue.topic for row in rows} - {RETRY_PREFIX + name})[:TOPICS_SHOWN],
        letters=letters,
        members=Listing(
            _members(status),
            path,
            query,
            text=lambda member: f"{member.id} {member.address} {member.last_error}",
            columns={column: attrgetter(column) for column in ("id", "address", "seen_ms")},
            prefix="member-",
        ),
        history=history,
        events=Listing(
            [] if history is None else history.events[::-1],
            path,
            query,
            text=lambda event: f"{event.client_id} {event.address} {event.change}",
            columns={column: attrgetter(column) for column in ("at_ms", "client_id")},
            prefix="event-",
            size=EVENTS_SHOWN,
        ),
        connections=status.connections,
        charts=charts(session.viewer.history.of(("group", name)), overview.at_ms),
    )


async def newest_dead_letters(admin: AsyncAdmin, name: str) -> Letters:
    """Return a consumer group's latest dead letters, newest first."""
    found: list[tuple[DeadLetter, DeadLetterQueue]] = []
    try:
        queues = await admin.dead_letters().queues(name)
        for queue in queues:
            start = max(0, queue.offset_max - LETTERS_SHOWN)
            found += [(letter, queue) async for letter in admin.dead_letters().read(queue, start)]
        # A requeued dead letter was not replayed, so its copy takes its place.
        found = [*{dead_letter_id(with_dead_letter_id(it[0].message)): it for it in found}.values()]
        found.sort(key=lambda pair: -pair[0].message.store_timestamp_ms)
        newest = [(each, await is_replayed(admin, each, of)) for each, of in found[:LETTERS_SHOWN]]
    except BrokerResponseError as error:
        return Letters([], None, error.remark)
    return Letters(newest, sum(queue.count for queue in queues))


async def is_replayed(admin: AsyncAdmin, letter: DeadLetter, queue: DeadLetterQueue) -> bool:
    """Return whether a dead letter is below the replay offset or has a later retry copy."""
    message = letter.message
    if message.queue_offset < (queue.replayed or 0):
        return True
    if not message.unique_key:
        return False
    copies = await admin.inspector().copies(RETRY_PREFIX + letter.group, message)
    return any(copy.physical_offset > message.physical_offset for copy in copies)


def _queue_listing(request: Request, rows: list[QueueRow], prefix: str) -> Listing[QueueRow]:
    return Listing(
        rows,
        request.url.path,
        request.query_params,
        text=lambda row: f"{row.queue.topic} {row.broker_name} {row.owner} {row.why.cause.value}",
        columns={
            "queue": attrgetter("place"),
            "lag": attrgetter("queue.lag"),
            "age": lambda row: -row.queue.next_ms,
        },
        prefix=prefix,
    )


def _members(status: GroupStanding) -> list[MemberRow]:
    members = [member for each in status.backlogs.found.values() for member in each.members]
    rows = {}
    for member in sorted(members, key=attrgetter("last_seen_ms")):
        report = status.held.get(member.client_id)
        properties = {} if report is None else report.properties
        rows[member.client_id] = MemberRow(
            id=member.client_id,
            address=member.address,
            language=member.language,
            seen_ms=member.last_seen_ms,
            queues=None if report is None else len(report.queues),
            is_paused=properties.get(PROP_PAUSED) == "true",
            last_error=properties.get(PROP_LAST_ERROR, ""),
        )
    return [rows[name] for name in sorted(rows)]
