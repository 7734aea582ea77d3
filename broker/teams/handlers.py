"""Handlers that change and report teams."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from broker.access.permissions import UPDATE, checks, on_cluster
from broker.catalog.access import AccessRows, Edit
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated.feature_levels import Level, LevelTooLowError
from broker.replicated.teams import team_row
from broker.teams.reports import team_reports
from dledger.codes import RequestCode as Code
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.teams import DeleteTeam
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.teams import Team, TeamChange, properties_of

logger = logging.getLogger(__name__)

_LEVEL_POLLS: Final = 20
_LEVEL_POLL_S: Final = 0.1


class TeamHandlers:
    """Handlers for the administration of teams."""

    def __init__(self, context: BrokerContext, access: AccessRows) -> None:
        self._context = context
        self._access = access

    @handles(Code.SET_TEAM, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def put(self, connection: Connection, command: Command) -> None:
        """Create or change a team. Idempotent.

        Durability: committed on a majority and applied here before the response.
        """
        change = decode_body(command.body, TeamChange)
        await self._wait_for_level()
        await self._store(command, change.name, lambda: self._context.teams.changed(change))
        connection.reply(command)

    @handles(Code.DELETE_TEAM, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def delete(self, connection: Connection, command: Command) -> None:
        """Delete a team, but not what it owns. Succeed if it does not exist."""
        name = decode_body(command.body, DeleteTeam).name
        TeamChange(name).check()
        await self._store(command, name, lambda: None)
        connection.reply(command)

    @handles(
        Code.GET_TEAMS,
        at=HandledBy.LEADER,
        requires=[checks("any user; lists the teams of which the user may see a whole prefix")],
    )
    async def report(self, connection: Connection, command: Command) -> None:
        """Respond with the teams, their quotas and their usage."""
        await self._context.raft.read_barrier()
        connection.reply(command, body=encode_body(await team_reports(self._context, command)))

    async def _store(self, command: Command, name: str, build: Callable[[], Team | None]) -> None:
        context = self._context

        def edit() -> Edit:
            context.gate.check()
            before, team = properties_of(context.teams.by_name.get(name)), build()
            after = properties_of(team)
            records = [
                f"{f'set {key}={after[key]}' if key in after else f'unset {key}'} of team {name}"
                for key in sorted({key for key, _ in before.items() ^ after.items()})
            ]
            return Edit([team_row(name, team)], records)

        for record in await self._access.change(command, edit):
            context.audit(command, record)
        verb = "created or updated" if name in context.teams.by_name else "deleted"
        logger.info("team %s: team=%s", verb, name)

    async def _wait_for_level(self) -> None:
        """Give a new broker group the moment that it needs to raise its feature level."""
        store = self._context.store
        for _ in range(_LEVEL_POLLS):
            if store.level >= Level.DATA_IN_LOG:
                return
            await asyncio.sleep(_LEVEL_POLL_S)
        raise LevelTooLowError("a team", Level.DATA_IN_LOG, store.level)
