"""The page of connected producers and consumers."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from cli.web.context import Console
from cli.web.listing import Listing
from cli.web.sessions import Session

_COLUMNS: Final = ("client_id", "is_producer", "group", "address", "language")


async def clients(console: Console, request: Request, session: Session) -> Response:
    """Render the clients that send heartbeats to a leader."""
    overview = await session.viewer.overview()
    listing = Listing(
        overview.clients,
        request.url.path,
        request.query_params,
        text=lambda each: f"{each.client_id} {each.group} {each.address} {each.language}",
        columns={name: attrgetter(name) for name in _COLUMNS},
    )
    return console.render("clients.html", request, session, overview=overview, clients=listing)
