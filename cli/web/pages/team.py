"""The list of teams, and one team's usage and quotas."""

from __future__ import annotations

from functools import partial

from starlette.requests import Request
from starlette.responses import Response

from cli.diagnosis.causes import State
from cli.web.context import Console
from cli.web.listing import Listing
from cli.web.sessions import Session
from dledger.client.admin.teams import TeamDescription
from dledger.teams import AMOUNTS, DELIVERY_RATES, Quota


async def teams(console: Console, request: Request, session: Session) -> Response:
    """Render the teams that the user may see, first those that have reached a quota."""
    listing = Listing(
        sorted(await session.viewer.admin.teams().list(), key=lambda team: not team.reached),
        request.url.path,
        request.query_params,
        text=lambda team: " ".join((team.name, *team.prefixes)),
        columns={
            "name": lambda team: team.name,
            **{quota.value: partial(_used, quota) for quota in AMOUNTS},
        },
    )
    return console.render(
        "teams.html", request, session, teams=listing, quotas=AMOUNTS, State=State
    )


async def team(console: Console, request: Request, session: Session) -> Response:
    """Render a team's usage in each broker group."""
    found = await session.viewer.admin.teams().get(request.query_params.get("name", ""))
    return console.render(
        "team.html",
        request,
        session,
        team=found,
        quotas=list(Quota),
        of_groups=DELIVERY_RATES,
        State=State,
    )


def _used(quota: Quota, team: TeamDescription) -> int:
    return team.highest(quota).used
