"""Settings: 25 changes some while the broker runs, 26 shows all."""

from __future__ import annotations

import logging

from msgspec.structs import replace

from broker.access.permissions import GET, UPDATE, on_cluster
from broker.context import BrokerContext
from broker.handler_registry import Place, answers
from broker.replicated.commands import encode_entry, encode_put_topic
from broker.replicated.live_settings import LiveSettings, PutSettings, Scope, parse_properties
from dledger.codes import AUTO_CREATE_TOPIC
from dledger.codes import RequestCode as Code
from dledger.config import flatten_config
from dledger.errors import InvalidParameterError
from dledger.remoting.bodies import DataVersion, encode_data_version
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

BODY_BYTES_MAX = 64 * 1024


class SettingsProcessor:
    """Shows and changes how this replica is set up."""

    def __init__(self, context: BrokerContext, live: LiveSettings) -> None:
        self._context = context
        self._live = live

    @answers(Code.GET_BROKER_CONFIG, at=Place.HERE, needs=[on_cluster(GET)])
    def show(self, connection: Connection, command: Command) -> None:
        """26: the settings as they hold now, as properties text."""
        lines = sorted(f"{name}={value}" for name, value in flatten_config(self._context.config))
        text = "\n".join([*lines, ""])
        version = encode_data_version(DataVersion()).decode()
        connection.reply(command, 0, {"version": version}, body=text.encode())

    @answers(Code.UPDATE_BROKER_CONFIG, at=Place.HERE, needs=[on_cluster(UPDATE)])
    async def update(self, connection: Connection, command: Command) -> None:
        """25: changes settings, given as properties text.

        Raises:
            InvalidParameterError: One cannot be changed; nothing was.
            NotLeaderError: They are the group's, and this replica does not lead.

        Durability: settings of the group are committed on a majority and hold here when
        answered; those of a replica last until it stops.
        """
        if len(command.body) > BODY_BYTES_MAX:
            raise InvalidParameterError(f"the settings exceed {BODY_BYTES_MAX} bytes")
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
            self._live.set_here(changes)
            self._context.config = self._live.current()
            if "log_level" in changes:
                logging.getLogger().setLevel(self._context.config.log_level)
        logger.info(
            "settings changed: %s", " ".join(f"{name}={value}" for name, value in changes.items())
        )
        connection.reply(command)

    async def _change_template(self) -> None:
        """Has topics that are created by sending get as many queues as the settings say now."""
        context = self._context
        template, count = context.store.topic(AUTO_CREATE_TOPIC), context.config.default_queue_count
        if template is not None:
            changed = replace(template, read_queue_count=count, write_queue_count=count)
            await context.raft.submit(encode_put_topic(changed))
