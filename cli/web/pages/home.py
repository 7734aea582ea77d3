"""The overview page, and the lists of consumer groups, clients and users."""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from cli.web.charts import charts
from cli.web.context import Console
from cli.web.listing import PAGE_SIZE, Listing
from cli.web.overview import CLUSTER, GroupRow
from cli.web.sessions import Session
from dledger.errors import BrokerResponseError

SHOWN: Final = 20
TOPICS_SHOWN: Final = 10
_GROUP_COLUMNS: Final = (
    "name",
    "lag",
    "age_ms",
    "in_flight",
    "rate",
    "members",
    "retries",
    "dead_letters",
)
_CLIENT_COLUMNS: Final = ("client_id", "is_producer", "group", "address", "language")


async def start(console: Console, request: Request, session: Session) -> Response:
    """Render the cluster's health, the most delayed consumer groups and the replicas."""
    overview = await session.viewer.overview()
    return console.render(
        "start.html",
        request,
        session,
        overview=overview,
        groups=group_listing(request, overview.groups, size=SHOWN),
        unconsumed=Listing(
            overview.unconsumed,
            request.url.path,
            request.query_params,
            text=lambda topic: topic.name,
            columns={name: attrgetter(name) for name in ("name", "messages", "age_ms")},
            prefix="topic-",
            size=TOPICS_SHOWN,
        ),
        charts=charts(session.viewer.history.of(CLUSTER), overview.at_ms),
    )


async def groups(console: Console, request: Request, session: Session) -> Response:
    """Render the consumer group list."""
    overview = await session.viewer.overview()
    listing = group_listing(request, overview.groups)
    return console.render("groups.html", request, session, overview=overview, groups=listing)


async def clients(console: Console, request: Request, session: Session) -> Response:
    """Render the clients that send heartbeats to a leader."""
    overview = await session.viewer.overview()
    listing = Listing(
        overview.clients,
        request.url.path,
        request.query_params,
        text=lambda each: f"{each.client_id} {each.group} {each.address} {each.language}",
        columns={name: attrgetter(name) for name in _CLIENT_COLUMNS},
    )
    return console.render("clients.html", request, session, overview=overview, clients=listing)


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


def group_listing(
    request: Request, rows: Iterable[GroupRow], *, size: int = PAGE_SIZE
) -> Listing[GroupRow]:
    """Return the requested page of a list of consumer groups."""
    return Listing(
        rows,
        request.url.path,
        request.query_params,
        text=lambda row: f"{row.name} {row.status.label}",
        columns={name: attrgetter(name) for name in _GROUP_COLUMNS},
        size=size,
    )
