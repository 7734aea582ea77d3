"""The check of consumers' positions after a forced switch. See `broker.replicated.forced_switch`.

RocketMQ's clients and consumers that store their own offsets do not say in which generation they
read an offset. Until an operator ends the doubt, an offset beyond the stored consumer offset, or
else beyond the queue's kept end, is therefore refused, unless the same connection has pulled from a
safe one. Even a kept message after the stored offset must be repeated: its retry may be lost, and a
push consumer that is moved drops what it has prefetched. A group of push consumers whose first
commit was lost goes back to its start for the same reasons.

Physical offsets are assigned again too, so a request that names one must match its message.
"""

from __future__ import annotations

from broker.replicated import forced_switch, topic_groups
from broker.replicated.offset_resets import Key
from broker.runtime.client_registry import ClientRegistry
from broker.service import Service
from broker.system_topics import is_tool_group
from dledger.codes import EXT_BORN_HOST
from dledger.message import ReceivedMessage
from dledger.model import ConsumeFrom, TopicConfig
from dledger.remoting.commands import Command
from store.state.state_store import StateStore


class Rewinds(Service):
    """The connections whose positions are known to be from the current generation."""

    def __init__(self, store: StateStore, clients: ClientRegistry) -> None:
        self._store = store
        self._clients = clients
        self._trusted: dict[int, set[tuple[str, Key]]] = {}  # with the client, if forwarded
        self._epoch = 0  # of the switch to which `_trusted` refers

    def target(
        self,
        connection_id: int,
        command: Command,
        key: Key,
        topic: TopicConfig,
        offset: int,
        epoch: int | None,
        *,
        is_pull: bool = False,
    ) -> int | None:
        """Return the offset to which a consumer must go back, or None if its own is safe.

        Args:
            connection_id: The request's connection.
            command: The request. A replica forwards those of all its clients on one connection.
            key: The consumer group and the queue.
            topic: The queue's topic.
            offset: The offset that the consumer pulls from or commits.
            epoch: The offset epoch that it states.
            is_pull: Whether it pulls. A safe commit says nothing about its next pull.
        """
        store, (group, topic_id, queue_id) = self._store, key
        switch_epoch = forced_switch.epoch_of_switch(store.rows)
        if not switch_epoch:
            return None
        is_doubted = self._is_doubted()
        if switch_epoch != self._epoch or not is_doubted:
            self._epoch = switch_epoch
            self._trusted.clear()
        if not is_doubted or (epoch or 0) >= switch_epoch or is_tool_group(group):
            return None
        reader = command.ext.get(EXT_BORN_HOST, ""), key
        if reader in self._trusted.get(connection_id, ()):
            return None
        stored = store.consumer_offset(group, topic.name, queue_id)
        safe = self._restart_offset(group, topic, queue_id) if stored is None else stored
        if offset > max(safe, store.queue_bounds(topic_id, queue_id)[0]):
            return safe
        if is_pull:
            self._trusted.setdefault(connection_id, set()).add(reader)
        return None

    def start_offset(self, topic_id: int, queue_id: int, latest: int) -> int:
        """Return where a consumer group without an offset begins, if it asks for the latest one.

        The switch may have lost the record of its earlier start.
        """
        return min(latest, self._kept_end(topic_id, queue_id)) if self._is_doubted() else latest

    def is_other_message(self, stored: ReceivedMessage, *message_ids: str) -> bool:
        """Return whether a request means a lost message, at whose position another is stored.

        Args:
            stored: The message at the position that the request names.
            message_ids: The IDs that the request states, or "".
        """
        named = set(filter(None, message_ids))
        own = stored.message_id, stored.offset_message_id
        return bool(named) and named.isdisjoint(own) and self._is_doubted()

    def _is_doubted(self) -> bool:
        return forced_switch.are_offsets_doubted(self._store.rows)

    def _restart_offset(self, group: str, topic: TopicConfig, queue_id: int) -> int:
        """Return the highest safe offset of a consumer group without a stored one."""
        end, online = self._kept_end(topic.topic_id, queue_id), self._clients.consumer_group(group)
        kind = None if online is None else (online.consume_type, online.message_model)
        if online is None or kind != ("CONSUME_PASSIVELY", "CLUSTERING"):
            return end  # it may store its own offsets
        offset_min = self._store.queue_bounds(topic.topic_id, queue_id)[0]
        if online.consume_from == ConsumeFrom.EARLIEST.value:
            return offset_min
        start = topic_groups.subscribed_end(self._store.rows, topic.name, group, queue_id)
        return end if start is None else min(max(start, offset_min), end)

    def _kept_end(self, topic_id: int, queue_id: int) -> int:
        offset_min = self._store.queue_bounds(topic_id, queue_id)[0]
        return max(forced_switch.kept_end(self._store.rows, topic_id, queue_id), offset_min)

    def on_connection_lost(self, connection_id: int) -> None:
        """Forget a connection."""
        self._trusted.pop(connection_id, None)
