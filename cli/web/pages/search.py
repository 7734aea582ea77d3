"""The search page, which redirects to a unique match or lists all matches."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from cli.web.context import Console
from cli.web.formatting import link
from cli.web.pages.topic import internal_topics
from cli.web.sessions import Session
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger.errors import DLedgerError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.message import ReceivedMessage
    from dledger.remoting.bodies.backlogs import TimerInfo

SHOWN_MAX: Final = 50
TEXT_MAX: Final = 4096
TIMERS_MAX: Final = 1000  # delayed messages scanned for a key, per broker group


async def search(console: Console, request: Request, session: Session) -> Response:
    """Search consumer groups and topics by name, and messages by id or key."""
    text = request.query_params.get("q", "").strip()[:TEXT_MAX]
    if not text:
        return RedirectResponse("/", status_code=303)
    admin = session.viewer.admin
    overview, topics, is_internal, messages, timers = await asyncio.gather(
        session.viewer.overview(),
        _topics(admin),
        internal_topics(admin),
        _messages(admin, text),
        _timers(admin, text),
    )
    # Skip redelivery timers: the failed message's own page shows them.
    known = {message.unique_key for message in messages}
    timers = [timer for timer in timers if timer.unique_key not in known]
    names = [row.name for row in overview.groups]
    if text in names and text not in topics:
        return RedirectResponse(link("/group", name=text), status_code=303)
    if text in topics and text not in names:
        return RedirectResponse(link("/topic", name=text), status_code=303)
    found_groups = [name for name in names if text.lower() in name.lower()]
    found_topics = [n for n in topics if text.lower() in n.lower() and not is_internal(n)]
    if len(messages) == 1 and not (found_groups or found_topics or timers):
        [one] = messages
        target = link("/message", id=one.offset_message_id)
        return RedirectResponse(target, status_code=303)
    return console.render(
        "search.html",
        request,
        session,
        text=text,
        groups=found_groups[:SHOWN_MAX],
        topics=found_topics[:SHOWN_MAX],
        messages=messages,
        timers=timers,
    )


async def _topics(admin: AsyncAdmin) -> list[str]:
    try:
        return await admin.topics()
    except DLedgerError:
        return []


async def _messages(admin: AsyncAdmin, text: str) -> list[ReceivedMessage]:
    """Return the messages whose id or key is `text`, newest first."""
    try:
        parts = await admin.waiting().find(text)
        found = [message for messages in parts.found.values() for message in messages]
    except DLedgerError:
        found = []
    if not found:
        try:
            found = [await admin.message(text)]
        except (DLedgerError, ValueError):
            found = []
    # Omit retry and dead-letter copies if the original was found: its page lists them.
    first = {message.unique_key for message in found if not _is_copy(message)} - {""}
    found = [m for m in found if not (_is_copy(m) and m.unique_key in first)]
    return sorted(found, key=lambda message: -message.store_timestamp_ms)


def _is_copy(message: ReceivedMessage) -> bool:
    return message.topic.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX))


async def _timers(admin: AsyncAdmin, text: str) -> list[TimerInfo]:
    """Return the delayed messages whose id or key is `text`.

    Brokers index delayed messages only by id. A search by key therefore covers only the messages
    with the earliest delivery times.
    """
    waiting = admin.waiting()
    try:
        by_id, due = await asyncio.gather(
            waiting.timers(unique_key=text), waiting.timers(count_max=TIMERS_MAX)
        )
    except DLedgerError:
        return []
    found = [timer for each in by_id.found.values() for timer in each.timers]
    if found:
        return found
    timers = [timer for each in due.found.values() for timer in each.timers]
    return [timer for timer in timers if text in timer.keys.split()][:SHOWN_MAX]
