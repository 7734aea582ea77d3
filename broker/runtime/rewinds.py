"""The check of consumers' positions after a forced switch. See `broker.replicated.forced_switch`.

RocketMQ's clients and consumers that store their own offsets do not say in which generation they
read an offset. Until an operator ends the doubt, an offset beyond the stored consumer offset, or
else beyond the queue's kept end, is therefore refused, unless the same connection has pulled from a
safe one. It is then trusted only up to the offset that it has reached, because an application may
seek to its lost offset again, or commit it late.

Even a kept message after the stored offset must be repeated: its retry may be lost, and a push
consumer that is moved drops what it has prefetched. A group of push consumers whose first commit
was lost goes back to its start for the same reasons, and a broadcasting one to its first prefetched
message (`broker.pull.prefetched_messages`). Only a heartbeat tells these apart.

Physical offsets are assigned again too, so a request that names one must match its message.
"""

from __future__ import annotations

from typing import Final

from broker.replicated import forced_switch, topic_groups
from broker.replicated.offset_resets import Key
from broker.runtime.client_registry import ClientRegistry
from broker.runtime.missed_switch import MissedSwitchGuard, UnknownOffsetError
from broker.service import Service
from broker.system_topics import is_tool_group, reads_whole
from dledger.codes import EXT_BORN_HOST, LANGUAGE, ResponseCode
from dledger.errors import RequestError
from dledger.message import ReceivedMessage
from dledger.model import ConsumeFrom, TopicConfig
from dledger.remoting.commands import Command
from store.state.state_store import StateStore

_CLUSTERING_PUSH: Final = ("CONSUME_PASSIVELY", "CLUSTERING")
_BROADCASTING_PUSH: Final = ("CONSUME_PASSIVELY", "BROADCASTING")

_Reader = tuple[str, Key]  # the client's address if its request was forwarded, and what it reads


class HeartbeatNeededError(RequestError):
    """A safe offset depends on the kind of the consumer, which this replica does not know yet."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY  # dledger's clients try again by themselves

    def __init__(self, group: str) -> None:
        super().__init__(
            f"offsets are doubted after a forced switch, and consumer group {group} has none: try "
            "again after the consumer's next heartbeat, or after `dledger site trust-offsets`"
        )


class RocketMqHeartbeatNeededError(HeartbeatNeededError):
    """The same refusal, with the code that RocketMQ's clients expect before a heartbeat."""

    response_code = ResponseCode.SUBSCRIPTION_NOT_EXIST


class UnknownEpochError(RequestError):
    """A consumer has seen a reset or a forced switch that this leader has not."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY

    def __init__(self, group: str) -> None:
        super().__init__(
            f"a member of consumer group {group} has its offset from a later state than this "
            "replica's: a forced switch has replaced the replica, or it was restored from a "
            "backup, in which case restart the consumer"
        )


class Rewinds(Service):
    """The connections whose positions are known to be from the current generation."""

    def __init__(
        self, store: StateStore, clients: ClientRegistry, guard: MissedSwitchGuard
    ) -> None:
        self._store = store
        self._clients = clients
        self._guard = guard  # decides while offsets are not doubted
        self._trusted: dict[int, dict[_Reader, int]] = {}  # the highest offset that each reached
        self._started: dict[int, set[_Reader]] = {}  # found no offset, and chose their start anew
        self._moved: dict[int, dict[Key, int]] = {}  # the targets of broadcasting consumers
        self._epoch = 0  # of the switch to which these refer, or 0 without a doubt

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
        may_push: bool = True,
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
            may_push: Whether a push consumer can have made such a request.

        Raises:
            HeartbeatNeededError, UnknownOffsetError: The consumer must try again.
        """
        store, (group, topic_id, queue_id) = self._store, key
        if not self._refresh_doubt():
            safe = self._guard.safe_offset(connection_id, command, key, topic, offset)
            if may_push and safe is not None and not is_pull:
                raise UnknownOffsetError(group, offset)
            return safe if may_push else None
        if (epoch or 0) >= self._epoch or is_tool_group(group):
            return None
        reader = _reader(command, key)
        reached = self._trusted.get(connection_id, {}).get(reader)
        if reached is not None and offset <= reached:
            return None
        if offset > store.queue_bounds(topic_id, queue_id)[0]:
            safe = store.consumer_offset(group, topic.name, queue_id)
            if safe is None:
                if may_push and epoch is None:
                    self._check_heartbeat(connection_id, command, group)
                safe = self._restart_offset(connection_id, command, key, topic, epoch)
            if offset > safe:
                return safe
        if is_pull:
            self._trusted.setdefault(connection_id, {})[reader] = offset
        return None

    def may_have_moved(self) -> bool:
        """Return whether a consumer may have been taken back, also before offsets were trusted.

        RocketMQ's C++ consumer follows with its pulls, but still commits its lost offset in them.
        """
        return self._guard.is_active or forced_switch.epoch_of_switch(self._store.rows) > 0

    def record_pull(self, connection_id: int, command: Command, key: Key, next_offset: int) -> None:
        """Record the offset at which a response lets a consumer continue."""
        self._guard.record_pull(key, next_offset)
        trusted = self._trusted.get(connection_id)
        if trusted and (reader := _reader(command, key)) in trusted:
            trusted[reader] = max(trusted[reader], next_offset)

    def record_start(self, connection_id: int, command: Command, key: Key) -> None:
        """Record that a consumer has asked for its start, and that its group has no offset."""
        if self._refresh_doubt():
            self._started.setdefault(connection_id, set()).add(_reader(command, key))

    def record_move(self, connection_id: int, key: Key, offset: int) -> None:
        """Record that a broadcasting consumer has been told to go back to an offset."""
        self._moved.setdefault(connection_id, {})[key] = offset

    def earlier_move(self, connection_id: int, key: Key) -> int | None:
        """Return the offset that `record_move` has recorded since the latest switch, or None."""
        return self._moved.get(connection_id, {}).get(key)

    def broadcasting_client(self, connection_id: int, group: str) -> str | None:
        """Return the client ID on a connection if that is a broadcasting push consumer."""
        online = self._clients.consumer_group(group)
        member = None if online is None else online.members.get(connection_id)
        if member is None or member.kind[:2] != _BROADCASTING_PUSH:
            return None
        return member.identity.client_id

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

    def _refresh_doubt(self) -> bool:
        """Return whether offsets are doubted, and forget the readers of an earlier doubt."""
        is_doubted = self._is_doubted()
        epoch = forced_switch.epoch_of_switch(self._store.rows) if is_doubted else 0
        if epoch != self._epoch:
            self._epoch = epoch
            self._trusted.clear()
            self._started.clear()
            self._moved.clear()
        return is_doubted

    def _check_heartbeat(self, connection_id: int, command: Command, group: str) -> None:
        """Raise unless a consumer's kind is known, and a broadcasting one can be asked.

        RocketMQ's clients find a new leader up to 30 s before they send it a heartbeat. dledger's
        send one within a second of finding it, and need none after version 0.2.
        """
        online = self._clients.consumer_group(group)
        if command.client_language == LANGUAGE:
            if online is None:
                raise HeartbeatNeededError(group)
        elif online is None or (
            (online.consume_type, online.message_model) == _BROADCASTING_PUSH
            and connection_id not in online.members
        ):
            raise RocketMqHeartbeatNeededError(group)

    def _restart_offset(
        self, connection_id: int, command: Command, key: Key, topic: TopicConfig, epoch: int | None
    ) -> int:
        """Return the highest safe offset of a consumer group without a stored one."""
        group, topic_id, queue_id = key
        end, online = self._kept_end(topic_id, queue_id), self._clients.consumer_group(group)
        if online is None or (online.consume_type, online.message_model) != _CLUSTERING_PUSH:
            return end  # it may store its own offsets
        offset_min = self._store.queue_bounds(topic_id, queue_id)[0]
        if online.consume_from == ConsumeFrom.EARLIEST.value or reads_whole(group, topic.name):
            return offset_min
        has_started = _reader(command, key) in self._started.get(connection_id, ())
        may_start_earlier = (
            command.client_language != LANGUAGE
            or online.consume_from == ConsumeFrom.TIMESTAMP.value
        )
        if may_start_earlier and epoch is None and not has_started:
            return offset_min  # its start is lost, and only a client with epochs looks it up again
        start = topic_groups.subscribed_end(self._store.rows, topic.name, group, queue_id)
        return end if start is None else min(max(start, offset_min), end)

    def _kept_end(self, topic_id: int, queue_id: int) -> int:
        offset_min = self._store.queue_bounds(topic_id, queue_id)[0]
        return max(forced_switch.kept_end(self._store.rows, topic_id, queue_id), offset_min)

    def on_connection_lost(self, connection_id: int) -> None:
        """Forget a connection."""
        self._trusted.pop(connection_id, None)
        self._started.pop(connection_id, None)
        self._moved.pop(connection_id, None)
        self._guard.forget(connection_id)


def _reader(command: Command, key: Key) -> _Reader:
    return command.ext.get(EXT_BORN_HOST, ""), key
