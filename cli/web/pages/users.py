"""The page that lists users and their permissions."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from cli.web.context import Console
from cli.web.listing import Listing
from cli.web.sessions import Session
from dledger.errors import BrokerResponseError


async def users(console: Console, request: Request, session: Session) -> Response:
    """Render the users that are visible to the current user."""
    denial = ""
    try:
        found = await session.viewer.admin.users().list()
    except BrokerResponseError as error:
        found, denial = [], error.remark
    listing = Listing(
        found,
        request.url.path,
        request.query_params,
        text=lambda user: " ".join([user.name, *(rule.resource for rule in user.rules)]),
        columns={"name": lambda user: user.name},
    )
    return console.render("users.html", request, session, users=listing, denial=denial)
