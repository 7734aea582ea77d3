"""The requests that show and change settings, and the leader's record of its retention."""

from __future__ import annotations

import asyncio
import logging

from msgspec.structs import replace

from broker.access.permissions import GET, UPDATE, on_cluster
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated.commands import encode_entry, encode_put_topic
from broker.replicated.feature_levels import Level
from broker.replicated.live_settings import LiveSettings, PutSettings, Scope, parse_properties
from broker.service import Service
from dledger.codes import AUTO_CREATE_TOPIC
from dledger.codes import RequestCode as Code
from dledger.config import flatten_config
from dledger.errors import InvalidParameterError
from dledger.remoting.bodies.config_tables import DataVersion, encode_data_version
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

BODY_BYTES_MAX = 64 * 1024
_RECORD_RETRY_S = 1.0


class SettingsHandlers:
    """Handlers that show and change a replica's settings."""

    def __init__(self, context: BrokerContext, live: LiveSettings) -> None:
        self._context = context
        self._live = live

    @handles(Code.GET_BROKER_CONFIG, at=HandledBy.HERE, requires=[on_cluster(GET)])
    def show(self, connection: Connection, command: Command) -> None:
        """Respond with the effective settings in the Java properties format."""
        lines = sorted(f"{name}={value}" for name, value in flatten_config(self._context.config))
        text = "\n".join([*lines, ""])
        version = encode_data_version(DataVersion()).decode()
        connection.reply(command, 0, {"version": version}, body=text.encode())

    @handles(Code.UPDATE_BROKER_CONFIG, at=HandledBy.HERE, requires=[on_cluster(UPDATE)])
    async def update(self, connection: Connection, command: Command) -> None:
        """Change settings at runtime. The request body is in the Java properties format.

        Raises:
            InvalidParameterError: A setting or value is invalid. Nothing was changed.
            NotLeaderError: The settings apply to the whole broker group, and this replica is not
                the leader.

        Durability: settings of the whole broker group are committed and applied before the
        response. Settings of a single replica last until that replica stops.
        """
        if len(command.body) > BODY_BYTES_MAX:
            raise InvalidParameterError(
                f"the settings in the request exceed the limit of {BODY_BYTES_MAX} bytes"
            )
        try:
            changes = parse_properties(bytes(command.body).decode())
        except UnicodeDecodeError as error:
            raise InvalidParameterError("the settings are not UTF-8 text") from error
        if self._live.check(changes) is Scope.GROUP:
            put = PutSettings(sorted(changes.items()))
            await self._context.raft.submit(encode_entry(put))
            if "default_queue_count" in changes:
                await self._change_template()
            await self._context.raft.apply_barrier()
        else:
            self._live.set_local(changes)
            self._context.config = self._live.current()
            if "log_level" in changes:
                logging.getLogger().setLevel(self._context.config.log_level)
        text = " ".join(f"{name}={value}" for name, value in changes.items())
        logger.info("broker settings changed at run time: %s", text)
        self._context.audit(command, f"set {text}")
        connection.reply(command)

    async def _change_template(self) -> None:
        """Apply `default_queue_count` to the topic from which auto-created topics are copied."""
        context = self._context
        template, count = context.store.topic(AUTO_CREATE_TOPIC), context.config.default_queue_count
        if template is not None:
            changed = replace(template, read_queue_count=count, write_queue_count=count)
            await context.raft.submit(encode_put_topic(changed))


class _Elections(Service):
    """A listener whose event is set when this replica starts to serve."""

    def __init__(self, *, is_leader: bool) -> None:
        self.is_won = asyncio.Event()
        self.is_leader = is_leader  # also during a transfer, which may fail without an event

    def on_serving(self, term: int) -> None:
        self.is_leader = True
        self.is_won.set()

    def on_stopped_serving(self) -> None:
        self.is_leader = False


async def record_retention(context: BrokerContext, live: LiveSettings) -> None:
    """Replicate the retention in this replica's file once per term that it leads. Runs forever."""
    elections = _Elections(is_leader=context.raft.is_serving)
    context.raft.add_listener(elections)
    while True:
        elections.is_won.clear()
        if not elections.is_leader or await _try_to_record(context, live):
            await elections.is_won.wait()
        else:
            await asyncio.sleep(_RECORD_RETRY_S)


async def _try_to_record(context: BrokerContext, live: LiveSettings) -> bool:
    """Record the retention if the feature level allows it. Return whether it is recorded."""
    if context.raft.is_serving and context.store.level >= Level.DATA_IN_LOG:
        with context.tasks.health.attempt("record-retention"):
            if (put := live.retention_to_record()) is not None:
                await context.raft.submit(encode_entry(put))
            return True
    return False
