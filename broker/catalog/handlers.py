"""Handlers for the requests about the catalog (dledger extension), of members and of operators."""

from __future__ import annotations

from broker.access.permissions import GET, SERVERS, UPDATE, on_cluster
from broker.catalog import rules
from broker.catalog.access import AccessRows
from broker.catalog.reporter import check_report
from broker.catalog.service import Catalog
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.other_groups import OtherGroups
from broker.replicated.catalog_table import read_local, read_page
from dledger.catalog import Outcome
from dledger.codes import RequestCode as Code
from dledger.errors import InvalidParameterError
from dledger.remoting.bodies.catalog import (
    CatalogCopy,
    ChangeRequest,
    FetchRequest,
    Move,
    Response,
    StatusRequest,
)
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection


class CatalogHandlers:
    """Handlers that exchange statuses and rows, and that show and move the catalog."""

    def __init__(
        self, context: BrokerContext, catalog: Catalog, access: AccessRows, others: OtherGroups
    ) -> None:
        self._context = context
        self._catalog = catalog
        self._access = access
        self._peers = catalog.peers
        self._others = others

    @handles(Code.CATALOG_STATUS, at=HandledBy.LEADER, requires=[SERVERS])
    async def status(self, connection: Connection, command: Command) -> None:
        """Exchange statuses with another broker group."""
        await self._receive(command, StatusRequest)
        await self._context.raft.read_barrier()
        connection.reply(command, body=encode_body(Response(self._peers.status())))

    @handles(Code.FETCH_CATALOG, at=HandledBy.LEADER, requires=[SERVERS])
    async def fetch(self, connection: Connection, command: Command) -> None:
        """Respond with the rows that another broker group lacks. The owner may wait for some."""
        request = await self._receive(command, FetchRequest)
        await self._catalog.wait_for_news(request.status, request.wait_ms / 1000)
        await self._context.raft.read_barrier()
        own, page = self._peers.status(), None
        if own.version > request.status.version and not rules.is_foreign(own, request.status):
            page = read_page(self._context.store.rows, request.since, request.cursor)
        connection.reply(command, body=encode_body(Response(own, page)))

    @handles(Code.CHANGE_CATALOG, at=HandledBy.LEADER, requires=[SERVERS])
    async def change(self, connection: Connection, command: Command) -> None:
        """Write rows of the catalog if they have the expected versions.

        Durability: synced on a majority before the response.
        """
        request, outcome = await self._receive(command, ChangeRequest), Outcome.NOT_OWNER
        if any(key.startswith(rules.MEMBER) for key in request.change.values):
            raise InvalidParameterError("only the owner of the catalog changes the members' rows")
        check_report(request.status.name, request.change)
        if request.status.catalog_id == self._peers.status().catalog_id:
            self._access.check(request.change)
            outcome = await self._catalog.write(request.change)
        connection.reply(command, body=encode_body(Response(self._peers.status(), None, outcome)))

    @handles(Code.GET_CATALOG, at=HandledBy.LEADER, requires=[on_cluster(GET)])
    async def show(self, connection: Connection, command: Command) -> None:
        """Describe this broker group's copy of the catalog."""
        await self._context.raft.read_barrier()
        size_bytes = read_local(self._context.store.rows).copy.size_bytes
        copy = CatalogCopy(self._peers.status(), dict(self._peers.members()), size_bytes)
        connection.reply(command, body=encode_body(copy))

    @handles(Code.MOVE_CATALOG, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def move(self, connection: Connection, command: Command) -> None:
        """Make this broker group the owner of the catalog. Idempotent."""
        move = decode_body(command.body, Move)
        await self._context.raft.read_barrier()
        await self._catalog.take_over.run(move)
        without = ",".join(move.without)
        self._context.audit(command, f"moved the catalog: force={move.is_forced} without={without}")
        connection.reply(command)

    @handles(Code.JOIN_CATALOG, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def join(self, connection: Connection, command: Command) -> None:
        """Drop this broker group's catalog if more of the others have a different one."""
        peers = self._peers
        found = await peers.ask((await peers.directory()).registered)
        if other := rules.catalog_to_join(peers.status(), found.values()):
            await self._catalog.copier.join(other)
            self._context.audit(command, f"dropped the catalog, and joined that of {other.name}")
        connection.reply(command, body=encode_body(other is not None))

    async def _receive[T: StatusRequest](self, command: Command, type_: type[T]) -> T:
        self._others.check_target(command)
        request = decode_body(command.body, type_)
        await self._peers.hear(request.status)
        return request
