"""The bodies of the requests for teams, in msgpack. That of SET_TEAM is a `TeamChange`."""

from __future__ import annotations

from msgspec import Struct

from dledger.teams import QuotaUsage, Team


class DeleteTeam(Struct, frozen=True):
    """Request of DELETE_TEAM."""

    name: str


class TeamReport(Struct, frozen=True):
    """An item in the response of GET_TEAMS: a team, with its usage by `Quota`."""

    team: Team
    usage: dict[str, QuotaUsage]
