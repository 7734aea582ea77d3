"""The topic list and the topic page."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeVar

from starlette.requests import Request
from starlette.responses import Response

from broker.system_topics import is_system_topic
from cli.retention_options import describe_policy
from cli.web.context import Console
from cli.web.formatting import moment_ms
from cli.web.sessions import Session
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger.errors import DLedgerError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.results import QueueBounds
    from dledger.message import ReceivedMessage
    from dledger.remoting.bodies.backlogs import TimerInfo

SHOWN_MAX: Final = 500
MESSAGES_SHOWN: Final = 30
QUEUES_READ_MAX: Final = 32

T = TypeVar("T")


async def topics(console: Console, request: Request, session: Session) -> Response:
    """Render the topic list, optionally filtered by a substring."""
    text = request.query_params.get("filter", "")
    shows_all = request.query_params.get("all") == "1"
    found: dict[str, int] = {}
    admin = session.viewer.admin
    described, is_internal = await asyncio.gather(admin.describe_topics(), internal_topics(admin))
    for topic in described:
        if text.lower() in topic.name.lower() and (shows_all or not is_internal(topic.name)):
            found[topic.name] = found.get(topic.name, 0) + topic.read_queue_count
    names = sorted(found)
    return console.render(
        "topics.html",
        request,
        session,
        topics=[(name, found[name]) for name in names[:SHOWN_MAX]],
        total=len(names),
        filter=text,
        shows_all=shows_all,
    )


async def topic(console: Console, request: Request, session: Session) -> Response:
    """Render a topic's queues, consumer groups, delayed messages and stored messages."""
    name = request.query_params.get("name", "")
    since = request.query_params.get("since", "")
    admin = session.viewer.admin
    bounds, consumers, timers, policies, overview = await asyncio.gather(
        admin.bounds(name),
        _or_nothing(admin.topic_consumers(name)),
        _timers(admin, name),
        _or_nothing(_policies(admin, name)),
        session.viewer.overview(),
    )
    messages = await _messages(admin, bounds, moment_ms(since))
    rows = {row.name: row for row in overview.groups}
    return console.render(
        "topic.html",
        request,
        session,
        name=name,
        bounds=bounds,
        held=sum(each.offset_max - each.offset_min for each in bounds),
        groups=[rows[each] for each in consumers if each in rows],
        timers=timers,
        policies=policies,
        messages=messages,
        since=since,
    )


async def _messages(
    admin: AsyncAdmin, bounds: list[QueueBounds], since_ms: int | None
) -> list[ReceivedMessage]:
    """Return a topic's newest messages, or the first messages stored from `since_ms` on."""

    async def read(each: QueueBounds) -> list[ReceivedMessage]:
        start = each.offset_max - MESSAGES_SHOWN
        if since_ms is not None:
            start = await admin.offset_at(each.queue, since_ms)
        start = max(start, each.offset_min)
        if start >= each.offset_max:
            return []
        return await admin.waiting().messages_from(each.queue, start, MESSAGES_SHOWN)

    parts = await asyncio.gather(*(_or_nothing(read(each)) for each in bounds[:QUEUES_READ_MAX]))
    found = sorted((m for part in parts for m in part), key=lambda m: m.store_timestamp_ms)
    return found[:MESSAGES_SHOWN] if since_ms is not None else found[: -MESSAGES_SHOWN - 1 : -1]


async def _policies(admin: AsyncAdmin, name: str) -> list[str]:
    """Describe a topic's retention policies; there are several if its broker groups differ."""
    return sorted(set(map(describe_policy, (await admin.retention().get(name)).values())))


async def _timers(admin: AsyncAdmin, name: str) -> list[TimerInfo]:
    try:
        parts = await admin.waiting().timers(name)
    except DLedgerError:
        return []
    found = [timer for each in parts.found.values() for timer in each.timers]
    return sorted(found, key=lambda timer: timer.deliver_ms)


async def _or_nothing(request: Awaitable[list[T]]) -> list[T]:
    try:
        return await request
    except DLedgerError:
        return []


async def internal_topics(admin: AsyncAdmin) -> Callable[[str], bool]:
    """Return a predicate that matches system, retry and dead-letter topics."""
    try:
        targets = {(name, data.cluster) for name, data in (await admin.cluster()).brokers.items()}
    except DLedgerError:
        targets = set()
    targets.add(("", ""))

    def is_internal(topic: str) -> bool:
        return topic.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX)) or any(
            is_system_topic(topic, cluster_name=cluster, broker_name=name)
            for name, cluster in targets
        )

    return is_internal
