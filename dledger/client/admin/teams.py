"""Management of teams and their quotas, which are the same in all broker groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Unpack, cast

from dledger.arguments import checked_methods
from dledger.client.cluster.fan_out import fan_out
from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import BrokerResponseError, NotFoundError
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.teams import DeleteTeam, TeamReport
from dledger.teams import Quota, QuotaOptions, QuotaUsage, TeamChange


@dataclass(frozen=True, kw_only=True)
class TeamDescription:
    """A team with its quotas and its usage.

    Attributes:
        name: The team's name.
        prefixes: The prefixes of the names of its topics and consumer groups.
        quotas: The limits that are set, by their keywords in `Teams.set`.
        usage: The usage by broker group and keyword, also where no limit is set.
        missing: Broker groups in which the team is absent or differs from this description.
    """

    name: str
    prefixes: tuple[str, ...]
    quotas: Mapping[str, int]
    usage: Mapping[str, Mapping[str, QuotaUsage]]
    missing: tuple[str, ...] = ()

    @property
    def reached(self) -> list[Quota]:
        """The quotas that refuse requests in some broker group."""
        return [quota for quota in Quota if self.highest(quota).is_reached]

    def highest(self, quota: str) -> QuotaUsage:
        """Return the usage in the broker group that is closest to a quota."""
        found = (each[quota] for each in self.usage.values())
        return max(found, key=lambda usage: (usage.is_reached, usage.used))


@checked_methods
class Teams:
    """Interface for managing teams and their quotas, from `AsyncAdmin.teams`.

    Changes go to every broker group, and need Update on the cluster. Methods raise the same errors
    as `AsyncAdmin`.
    """

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    async def set(
        self,
        name: str,
        *,
        prefixes: str | Sequence[str] | None = None,
        **quotas: Unpack[QuotaOptions],
    ) -> None:
        """Create or change a team. What is not passed stays unchanged.

        Args:
            name: The team's name.
            prefixes: The prefixes of its topics and consumer groups. A new team's default is its
                name.
            **quotas: The limits in each broker group. None removes a limit.
        """
        if prefixes is not None:
            prefixes = (prefixes,) if isinstance(prefixes, str) else tuple(prefixes)
        change = TeamChange(name, prefixes, cast("dict[str, int | None]", quotas))
        change.check()
        await self._change_on_leaders(Code.SET_TEAM, encode_body(change))

    async def delete(self, name: str) -> None:
        """Delete a team, if it exists. Its topics and consumer groups stay."""
        await self._change_on_leaders(Code.DELETE_TEAM, encode_body(DeleteTeam(name)))

    async def get(self, name: str) -> TeamDescription:
        """Return one team.

        Raises:
            NotFoundError: The team does not exist or is not visible to the caller.
        """
        for team in await self.list():
            if team.name == name:
                return team
        raise NotFoundError(f"there is no team {name}, or you may not see it")

    async def list(self) -> list[TeamDescription]:
        """Return the teams that the caller may see, sorted by name."""
        found = await fan_out(sorted(await self._session.broker_names()), self._of_group)
        names = sorted({name for reports in found.values() for name in reports})
        return [_describe(name, found) for name in names]

    async def _change_on_leaders(self, code: Code, body: bytes) -> None:
        session = self._session
        await session.change_groups(lambda group: session.call_leader(group, code, None, body))

    async def _of_group(self, group: str) -> dict[str, TeamReport]:
        try:
            response = await self._session.call_leader(group, Code.GET_TEAMS)
        except BrokerResponseError as error:
            if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                raise
            return {}
        return {each.team.name: each for each in decode_body(response.body, list[TeamReport])}


def _describe(name: str, found: Mapping[str, Mapping[str, TeamReport]]) -> TeamDescription:
    reports = {group: teams[name] for group, teams in found.items() if name in teams}
    team = next(iter(reports.values())).team
    return TeamDescription(
        name=name,
        prefixes=team.prefixes,
        quotas=team.quotas,
        usage={group: report.usage for group, report in reports.items()},
        missing=tuple(each for each in found if each not in reports or reports[each].team != team),
    )
