"""The start page and the consumer group list."""

from __future__ import annotations

from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from cli.web.charts import charts
from cli.web.context import Console
from cli.web.sessions import Session

SHOWN: Final = 20
SHOWN_MAX: Final = 500


async def start(console: Console, request: Request, session: Session) -> Response:
    """Render the health findings, the most delayed consumer groups and the replicas."""
    overview = await session.viewer.overview()
    return console.render(
        "start.html",
        request,
        session,
        overview=overview,
        groups=overview.groups[:SHOWN],
        charts=charts(session.viewer.history.since(overview.at_ms), overview.at_ms),
    )


async def groups(console: Console, request: Request, session: Session) -> Response:
    """Render the consumer group list, optionally filtered by a substring."""
    overview = await session.viewer.overview()
    text = request.query_params.get("filter", "")
    found = [row for row in overview.groups if text.lower() in row.name.lower()]
    return console.render(
        "groups.html",
        request,
        session,
        overview=overview,
        groups=found[:SHOWN_MAX],
        total=len(found),
        filter=text,
    )
