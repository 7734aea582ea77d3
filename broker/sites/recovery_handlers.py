"""Handlers that serve this replica's exports to `dledger site recover`."""

from __future__ import annotations

import asyncio
import zlib
from itertools import accumulate, compress, pairwise
from typing import Final

from broker.access.permissions import ADMINISTER, GET, SUB, UPDATE, checks, of_topic, on_cluster
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.reading.message_reader import MessageReader
from broker.sites.export_files import ExportFiles, Line, parse_line
from dledger.codes import RequestCode as Code
from dledger.message import decode_stored
from dledger.remoting.bodies.exports import ExportPage, ExportRange, Exports
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

_READER: Final = [on_cluster(GET), checks("Sub on the topic of the messages")]


class RecoveryHandlers:
    """Handlers that list and read exports, and record which of their lines are settled."""

    def __init__(self, context: BrokerContext, reader: MessageReader) -> None:
        self._context = context
        self._reader = reader
        self._files = ExportFiles(context.config.data_directory)
        self._settling = asyncio.Lock()

    @handles(Code.GET_EXPORTS, at=HandledBy.HERE, requires=[on_cluster(GET)])
    async def exports(self, connection: Connection, command: Command) -> None:
        """Respond with the files of this replica's exports, and the lost changes."""
        found = await asyncio.to_thread(lambda: Exports(self._files.all(), self._files.changes()))
        connection.reply(command, body=encode_body(found))

    @handles(Code.READ_EXPORT, at=HandledBy.HERE, requires=_READER)
    async def read(self, connection: Connection, command: Command) -> None:
        """Respond with the next lines of a file, except the messages that this replica has."""
        request = decode_body(command.body, ExportRange)
        texts = await asyncio.to_thread(self._files.read, request.name, request.start, request.stop)
        lines = [parse_line(text) for text in texts]
        topics = {line.topic for line in lines}  # that of a damaged line is unknown
        self._context.require(command, *(of_topic(it, SUB) if it else ADMINISTER for it in topics))
        is_lost = [not self._has(line) for line in lines]
        packed = await asyncio.to_thread(zlib.compress, b"".join(compress(texts, is_lost)), 1)
        bounds = [*accumulate(map(len, texts), initial=request.start)]
        page = ExportPage(packed, [*compress(pairwise(bounds), is_lost)], bounds[-1])
        connection.reply(command, body=encode_body(page))

    @handles(Code.SETTLE_EXPORT, at=HandledBy.HERE, requires=[on_cluster(UPDATE)])
    async def settle(self, connection: Connection, command: Command) -> None:
        """Record that some lines of a file were sent again or discarded.

        An empty range only checks the permission.

        Durability: synced on this replica before the response.
        """
        request = decode_body(command.body, ExportRange)
        if (start := request.start) < (stop := request.stop):
            async with self._settling:
                await asyncio.to_thread(self._files.settle, request.name, start, stop)
            verb = "discarded" if request.is_discarded else "recovered"
            lines = f"{request.name} start={start} end={stop}"
            self._context.audit(command, f"{verb} lost messages: {lines}")
        connection.reply(command)

    def _has(self, line: Line) -> bool:
        """Return whether the log has a message after all, as after a restore from the old site."""
        if not line.store_timestamp_ms or not (stored := self._reader.view(line.physical_offset)):
            return False
        own = decode_stored(stored, decompress=False)
        is_same_time = own.store_timestamp_ms == line.store_timestamp_ms
        return is_same_time and own.message_id == line.message_id
