"""The requests that show and change settings, and the leader's record of its retention."""

from __future__ import annotations

import asyncio
import logging

from msgspec.structs import replace

from broker.access.permissions import GET, UPDATE, on_cluster
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.retention_policy import log_limits
from broker.replicated.commands import encode_entry, encode_put_topic
from broker.replicated.feature_levels import Level
from broker.replicated.live_settings import LiveSettings, PutSettings, Scope, parse_properties
from broker.service import Service
from dledger.codes import AUTO_CREATE_TOPIC, EXT_PREVIEW
from dledger.codes import RequestCode as Code
from dledger.config import flatten_config
from dledger.errors import InvalidParameterError
from dledger.lifetime import check_change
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
        """Respond with the effective settings in the Java properties format. See `EXT_PREVIEW`."""
        config, ext = self._context.config, {"version": encode_data_version(DataVersion()).decode()}
        if EXT_PREVIEW in command.ext:
            config, ext[EXT_PREVIEW] = self._live.after(self._checked(command)[0]), "true"
        lines = sorted(f"{name}={value}" for name, value in flatten_config(config))
        connection.reply(command, 0, ext, body="\n".join([*lines, ""]).encode())

    @handles(Code.UPDATE_BROKER_CONFIG, at=HandledBy.HERE, requires=[on_cluster(UPDATE)])
    async def update(self, connection: Connection, command: Command) -> None:
        """Change settings at runtime. The request body is in the Java properties format.

        Raises:
            InvalidParameterError: A setting or value is invalid, or a protected topic could lose
                messages sooner. Nothing was changed.
            NotLeaderError: The settings apply to the whole broker group, and this replica is not
                the leader.

        Durability: settings of the whole broker group are committed and applied before the
        response. Settings of a single replica last until that replica stops.
        """
        changes, scope = self._checked(command)
        if scope is Scope.GROUP:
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

    def _checked(self, command: Command) -> tuple[dict[str, str], Scope]:
        """Return the changes in a request's body, and their scope. Raises like `update`."""
        if len(command.body) > BODY_BYTES_MAX:
            raise InvalidParameterError(
                f"the settings in the request exceed the limit of {BODY_BYTES_MAX} bytes"
            )
        try:
            changes = parse_properties(bytes(command.body).decode())
        except UnicodeDecodeError as error:
            raise InvalidParameterError("the settings are not UTF-8 text") from error
        scope = self._live.check(changes)
        before, after = (log_limits(self._live.after(each).store) for each in ({}, changes))
        for topic in self._context.store.topics.values():
            check_change(topic, topic, before, after)
        return changes, scope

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
