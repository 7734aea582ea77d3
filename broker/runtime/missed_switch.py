"""The protection of stored offsets at a replica that may have missed a forced switch.

A switch may have been forced to the standbys while a replica was down, and it cannot know until it
reaches one. RocketMQ's clients would bring it the offsets of that generation, and a commit of one
would let retention delete unread messages. Until then, such a client therefore advances only from
an offset that this replica has stored, served or reported. dledger's clients never return to an
earlier generation.
"""

from __future__ import annotations

from broker.interfaces import RaftView
from broker.replicated.offset_resets import Key
from broker.runtime.client_registry import ClientRegistry
from broker.system_topics import is_tool_group
from dledger.codes import EXT_BORN_HOST, LANGUAGE, ResponseCode
from dledger.errors import RequestError
from dledger.model import TopicConfig
from dledger.remoting.commands import Command
from store.state.state_store import StateStore

_Lookup = tuple[str, str, int]  # the client's address if it was forwarded, a topic and a queue ID


class UnknownOffsetError(RequestError):
    """A commit may be from the generation of a forced switch that this replica has missed."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY

    def __init__(self, group: str, offset: int) -> None:
        super().__init__(
            f"no standby has responded since this replica started, so offset {offset} may be from "
            f"another site: consumer group {group} must pull up to it first, or be reset to it"
        )


class MissedSwitchGuard:
    """The offsets that are known to be from this replica's generation."""

    def __init__(self, store: StateStore, clients: ClientRegistry, raft: RaftView) -> None:
        self._store = store
        self._clients = clients
        self._raft = raft
        self._served: dict[Key, int] = {}  # the highest offset at which a group could continue
        self._reported: dict[int, dict[_Lookup, int]] = {}  # the highest, by connection

    @property
    def is_active(self) -> bool:
        """Whether offsets are checked."""
        return self._raft.may_have_missed_switch

    def safe_offset(
        self, connection_id: int, command: Command, key: Key, topic: TopicConfig, offset: int
    ) -> int | None:
        """Return the stored offset if a consumer must go back to it, or else None."""
        group, topic_id, queue_id = key
        if not self.is_active or not self._is_checked(command, group):
            return None
        stored = self._store.consumer_offset(group, topic.name, queue_id)
        if stored is None:
            return None
        known = max(
            stored,
            self._store.queue_bounds(topic_id, queue_id)[0],
            self._served.get(key, 0),
            self._reported.get(connection_id, {}).get(_lookup(command, topic.name, queue_id), 0),
        )
        return stored if offset > known else None

    def needs_leader(self, command: Command, group: str) -> bool:
        """Return whether a pull must be forwarded, so that the leader accepts its later commit.

        Only the leader knows whether it has reached a standby since its start.
        """
        raft = self._raft
        if raft.is_serving or not self._is_checked(command, group):
            return False
        return bool(raft.configuration.standbys) and not raft.reaches_standby

    def record_pull(self, key: Key, next_offset: int) -> None:
        """Record the offset at which a response lets a consumer continue."""
        if self.is_active:
            self._served[key] = max(self._served.get(key, 0), next_offset)
        elif self._served:
            self._served.clear()

    def record_lookup(
        self, connection_id: int, command: Command, topic: str, queue_id: int, offset: int
    ) -> None:
        """Record an offset that a client has looked up, as RocketMQ's do before they seek."""
        if offset and self.is_active:
            offsets = self._reported.setdefault(connection_id, {})
            lookup = _lookup(command, topic, queue_id)
            offsets[lookup] = max(offsets.get(lookup, 0), offset)

    def forget(self, connection_id: int) -> None:
        """Forget a connection."""
        self._reported.pop(connection_id, None)

    def _is_checked(self, command: Command, group: str) -> bool:
        """A broadcasting group never commits, so any offset that it has stored is outdated."""
        return (
            command.client_language != LANGUAGE
            and not is_tool_group(group)
            and not self._clients.is_broadcasting(group)
        )


def _lookup(command: Command, topic: str, queue_id: int) -> _Lookup:
    return command.ext.get(EXT_BORN_HOST, ""), topic, queue_id
