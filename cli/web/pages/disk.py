"""The page of disk use by topic."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from cli.web.context import Console
from cli.web.listing import Listing
from cli.web.sessions import Session

_COLUMNS: Final = ("topic", "stored_bytes", "kept_bytes", "delayed_bytes", "pinned_age_ms")


async def disk(console: Console, request: Request, session: Session) -> Response:
    """Render the largest topics of each broker group, with the consumer groups that pin them."""
    parts = await session.viewer.admin.disk_usage()
    listings = {
        name: Listing(
            usage.topics,
            request.url.path,
            request.query_params,
            text=lambda each: f"{each.topic} {each.pinned_by or ''}",
            columns={column: attrgetter(column) for column in _COLUMNS},
            prefix=f"{name}-",
        )
        for name, usage in sorted(parts.found.items())
    }
    return console.render(
        "disk.html", request, session, missing=parts.missing, usages=parts.found, listings=listings
    )
