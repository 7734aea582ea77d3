"""The page of messages that are not consumable yet: delayed messages and half messages."""

from __future__ import annotations

import asyncio

from starlette.requests import Request
from starlette.responses import Response

from cli.web.context import Console
from cli.web.sessions import Session


async def waiting(console: Console, request: Request, session: Session) -> Response:
    """Render delayed messages by delivery time, and open transactions oldest first."""
    inquiry = session.viewer.admin.waiting()
    timers, half_messages = await asyncio.gather(inquiry.timers(), inquiry.halves())
    return console.render(
        "waiting.html",
        request,
        session,
        timers=sorted(
            (timer for each in timers.found.values() for timer in each.timers),
            key=lambda timer: timer.deliver_ms,
        ),
        total=sum(each.total for each in timers.found.values()),
        is_total_exact=all(each.is_total_exact for each in timers.found.values()),
        half_messages=sorted(
            (half for each in half_messages.found.values() for half in each.halves),
            key=lambda half: half.stored_ms,
        ),
        missing={**timers.missing, **half_messages.missing},
    )
