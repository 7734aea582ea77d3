"""Handlers for key-value requests, and the nameserver's own entries in the key-value table."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from dledger.access.policies import Kind
from dledger.clock import Clock
from dledger.codes import (
    BROKER_GROUPS_NAMESPACE,
    FENCED,
    FORGOTTEN_GROUPS_NAMESPACE,
    GROUP_ORIGINS_NAMESPACE,
    ORDER_TOPIC_NAMESPACE,
    RETIRED,
    WRITE_WIPED_NAMESPACE,
)
from dledger.errors import DLedgerError, NotFoundError
from dledger.group_origin import GroupOrigin, decode_origin, encode_origin
from dledger.remoting import nameserver_headers as headers
from dledger.remoting.bodies.lists import encode_kv_table
from dledger.remoting.broker_groups import forgotten_ms_of, new_tombstone
from dledger.remoting.commands import Command
from dledger.remoting.headers import to_ext
from dledger.remoting.server import Connection
from nameserver.authorizer import Authorizer
from nameserver.kv_store import KeyValueFile, KeyValueTable
from nameserver.read_access import SEE_ALL, principal_of

logger = logging.getLogger(__name__)

# A handler's successful response: extension fields and body.
Reply = tuple[Mapping[str, object] | None, bytes]
DONE: Final[Reply] = (None, b"")
# Any user may read the names of the broker groups.
_FOR_ALL_USERS: Final = frozenset(
    {BROKER_GROUPS_NAMESPACE, FORGOTTEN_GROUPS_NAMESPACE, WRITE_WIPED_NAMESPACE}
)


class KeyValueHandlers:
    """The key-value table with its request handlers and its persistence."""

    def __init__(
        self, file: KeyValueFile | None, authorizer: Authorizer | None, clock: Clock
    ) -> None:
        """Load the table from `file`. If `file` is None, keep the table in memory only.

        Raises:
            ConfigError: The file is unreadable or malformed.
        """
        self._file = file
        self._table = file.load() if file else KeyValueTable()
        self._authorizer = authorizer
        self._clock = clock

    # --- requests -------------------------------------------------------------------------------

    def put(self, connection: Connection, command: Command) -> Reply:
        """Handle PUT_KV_CONFIG."""
        header = command.header(headers.PutKvConfigHeader)
        self._table.put(header.namespace, header.key, header.value)
        self._save()
        return DONE

    def get(self, connection: Connection, command: Command) -> Reply:
        """Handle GET_KV_CONFIG."""
        header = command.header(headers.GetKvConfigHeader)
        if header.namespace == ORDER_TOPIC_NAMESPACE:
            principal = principal_of(command)
            allowed = principal.has_permission(header.key) and not principal.is_early
            self._require(connection, command, f"a right to {Kind.TOPIC}:{header.key}", allowed)
        else:
            self._require_namespace(connection, command, header.namespace)
        value = self._table.get(header.namespace, header.key)
        return to_ext(headers.GetKvConfigResponse(value=value)), b""

    def delete(self, connection: Connection, command: Command) -> Reply:
        """Handle DELETE_KV_CONFIG.

        A broker group leaves a tombstone. By that, brokers tell `forget` from a lost table, and the
        broker group learns that it must fence itself. Its generation is forgotten, so that a new
        broker group can take its name.
        """
        header = command.header(headers.DeleteKvConfigHeader)
        is_group = header.namespace == BROKER_GROUPS_NAMESPACE
        if is_group:
            earlier = self._table.find(FORGOTTEN_GROUPS_NAMESPACE, header.key)
            at_ms = self._clock.wall_ms() if earlier is None else forgotten_ms_of(earlier)
            self._table.put(FORGOTTEN_GROUPS_NAMESPACE, header.key, new_tombstone(at_ms))
            self._table.delete(GROUP_ORIGINS_NAMESPACE, header.key)
        if self._table.delete(header.namespace, header.key) or is_group:
            self._save()
        return DONE

    def list_namespace(self, connection: Connection, command: Command) -> Reply:
        """Handle GET_KVLIST_BY_NAMESPACE."""
        namespace = command.header(headers.GetKvListHeader).namespace
        if namespace != ORDER_TOPIC_NAMESPACE:
            self._require_namespace(connection, command, namespace)
            return None, encode_kv_table(self._table.namespace(namespace))
        principal = principal_of(command)
        if self._authorizer is not None:
            principal = self._authorizer.shown_to(principal)
        self._require(connection, command, "to be known", not principal.is_early)
        orders = self._table.tables().get(namespace, {})
        found = {topic: value for topic, value in orders.items() if principal.has_permission(topic)}
        if not found:
            raise NotFoundError(f"No config item, Namespace: {namespace}")
        return None, encode_kv_table(found)

    def _require_namespace(self, connection: Connection, command: Command, name: str) -> None:
        principal = principal_of(command)
        allowed = name in _FOR_ALL_USERS or not principal.closed or principal.may(SEE_ALL)
        allowed = (
            allowed and not principal.is_early
        )  # the table survives restarts; user lists do not
        self._require(connection, command, str(SEE_ALL), allowed)

    def _require(
        self, connection: Connection, command: Command, permission: str, allowed: bool
    ) -> None:
        if self._authorizer is not None:
            principal = principal_of(command)
            self._authorizer.require(
                connection, command, principal, allowed=allowed, permission=permission
            )

    # --- the nameserver's own entries -----------------------------------------------------------

    @property
    def write_wiped(self) -> Mapping[str, str]:
        """The broker groups that an administrator made read-only (write permission wiped)."""
        return self._table.tables().get(WRITE_WIPED_NAMESPACE, {})

    def order_topics(self) -> bytes:
        """Encode every ordered topic's queue counts per broker group; b"" if there are none."""
        table = self._table.tables().get(ORDER_TOPIC_NAMESPACE)
        return encode_kv_table(table) if table else b""

    def order_of(self, topic: str) -> str:
        """Return a topic's `orderTopicConf`, or "" if none is stored.

        The value, such as "broker-a:4;broker-b:4", fixes the number of queues that producers of an
        ordered topic use in each broker group.
        """
        return self._table.find(ORDER_TOPIC_NAMESPACE, topic) or ""

    def forget_order(self, topic: str) -> None:
        """Delete the stored queue counts of an ordered topic that was deleted."""
        if self._table.delete(ORDER_TOPIC_NAMESPACE, topic):
            self._save()

    def save_write_wiped(
        self, broker_name: str, is_wiped: bool, *, is_retired: bool = False
    ) -> None:
        """Persist whether an administrator has made a broker group read-only."""
        if is_wiped:
            value = FENCED if self.is_fenced(broker_name) else RETIRED if is_retired else "true"
            self._table.put(WRITE_WIPED_NAMESPACE, broker_name, value)
        elif not self._table.delete(WRITE_WIPED_NAMESPACE, broker_name):
            return
        self._save()

    def tombstone(self, broker_name: str) -> str | None:
        """Return the tombstone of a forgotten broker group, unless no other has continued."""
        tombstone = self._table.find(FORGOTTEN_GROUPS_NAMESPACE, broker_name)
        if tombstone is None or self.is_fenced(broker_name):
            return tombstone
        others = self._table.tables().get(BROKER_GROUPS_NAMESPACE, {}).keys() - {broker_name}
        return tombstone if others else None

    def is_fenced(self, broker_name: str) -> bool:
        """Return whether a broker group is stored as read-only because it was forgotten."""
        return self._table.find(WRITE_WIPED_NAMESPACE, broker_name) == FENCED

    def origin(self, broker_name: str) -> GroupOrigin:
        """Return the origin of the greatest generation in which a broker group has had a leader."""
        return (
            decode_origin(self._table.find(GROUP_ORIGINS_NAMESPACE, broker_name)) or GroupOrigin()
        )

    def remember_group(
        self,
        broker_name: str,
        cluster: str,
        tombstone: str | None,
        is_retired: bool | None,
        origin: GroupOrigin | None = None,
    ) -> None:
        """Persist a broker group's name, so that tools can find it while the group is down.

        With a tombstone, it is stored as fenced. `origin` is that of its leader. A failure is only
        logged, because it must not fail the registration.
        """
        table = self._table
        wanted = {BROKER_GROUPS_NAMESPACE: cluster, FORGOTTEN_GROUPS_NAMESPACE: tombstone}
        if origin is not None:
            wanted[GROUP_ORIGINS_NAMESPACE] = encode_origin(origin)
        if tombstone is not None or self.is_fenced(broker_name):
            wanted[WRITE_WIPED_NAMESPACE] = None if tombstone is None else FENCED
        elif is_retired is False and table.find(WRITE_WIPED_NAMESPACE, broker_name) == RETIRED:
            wanted[WRITE_WIPED_NAMESPACE] = "true"  # it was restored from an earlier backup
        if all(table.find(namespace, broker_name) == value for namespace, value in wanted.items()):
            return
        try:
            for namespace, value in wanted.items():
                if value is None:
                    table.delete(namespace, broker_name)
                else:
                    table.put(namespace, broker_name, value)
            self._save()
        except DLedgerError as error:
            logger.warning(
                (
                    "cannot save the broker group's name; tools may not list the broker "
                    "group while it is down: broker_name=%s reason=%s"
                ),
                broker_name,
                error,
            )

    def _save(self) -> None:
        if self._file is not None:
            self._file.save(self._table)
