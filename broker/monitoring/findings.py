"""Handler for GET_FINDINGS (dledger extension): what a leader knows to be wrong now."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import groupby
from typing import Final

from msgspec.structs import replace

from broker.access.permissions import checks
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.monitoring.viewer import Viewer
from dledger.codes import RequestCode as Code
from dledger.errors import NotLeaderError
from dledger.findings import Finding, by_importance
from dledger.remoting.bodies.migration import encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

SHOWN_MAX: Final = 20  # of each kind and level

# Returns the findings that concern a viewer, without the names that it may not see.
Source = Callable[[Viewer], Awaitable[list[Finding]]]


class FindingsHandlers:
    """Handler that gathers the findings of several sources."""

    def __init__(self, context: BrokerContext, sources: Sequence[Source]) -> None:
        self._context = context
        self._sources = sources

    @handles(
        Code.GET_FINDINGS,
        at=HandledBy.LEADER,
        requires=[checks("lists the topics that the user may see")],
    )
    async def findings(self, connection: Connection, command: Command) -> None:
        """Respond with the findings, the most important first."""
        found = await self.collect(Viewer(self._context, command))
        connection.reply(command, body=encode_body(found))

    async def collect(self, viewer: Viewer) -> list[Finding]:
        """Return the findings of all sources, or raise `NotLeaderError`."""
        raft = self._context.raft
        term = raft.term
        raft.apply_deferred()
        await self._context.usage.refresh()
        found = [finding for source in self._sources for finding in await source(viewer)]
        if not raft.is_serving or raft.term != term:
            raise NotLeaderError(raft.leader_id, raft.term)
        return [self._with_team(finding, viewer) for finding in abridged(found)]

    def _with_team(self, finding: Finding, viewer: Viewer) -> Finding:
        team = None if finding.team else self._context.teams.owner(finding.group or finding.topic)
        return replace(finding, team=team.name) if team and viewer.sees_team(team) else finding


def abridged(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings, and replace those beyond `SHOWN_MAX` with their number."""
    shown: list[Finding] = []
    for (kind, level), same in groupby(by_importance(findings), lambda f: (f.kind, f.level)):
        found = list(same)
        shown += found[:SHOWN_MAX]
        if len(found) > SHOWN_MAX:
            text = f"{len(found) - SHOWN_MAX:,} more findings of this kind"
            shown.append(Finding(kind=kind, level=level, text=text, is_effect=found[-1].is_effect))
    return shown
