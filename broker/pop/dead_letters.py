"""Puts messages that were popped too often among the dead letters of their group.

Storing the dead letter and ending the message are one log entry. What is on its way is remembered:
it is neither buried twice nor acknowledged meanwhile. What cannot be buried is put off, so that it
does not stand before others that come again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import msgspec

from broker import names
from broker.context import FATAL_ERRORS, BrokerContext
from broker.messages import dead_letters
from broker.messages.copies import copy_of
from broker.pop.pending_acks import PoppedMessageKey, UnderWay
from broker.pop.selection import Dead
from broker.replicated.commands import encode_entry
from broker.replicated.pop_commands import Ack, Change, ChangeVisibility, ended_rider
from broker.replicated.pop_table import pack_bits
from broker.topics.catalog import Catalog, definite_failure
from dledger.errors import DLedgerError
from dledger.message import decode_stored, encode_properties
from dledger.model import GroupConfig, TopicConfig

logger = logging.getLogger(__name__)

TIMEOUT_REASON = "not acknowledged in time"
UNDER_WAY_MAX = 4096
PUT_OFF_MS = 10_000


class PopDeadLetters:
    """Buries messages. Loop only."""

    def __init__(
        self,
        context: BrokerContext,
        catalog: Catalog,
        kept: UnderWay,
        *,
        store_host: bytes,
        on_buried: Callable[[str], None],
    ) -> None:
        """Prepares burying.

        Args:
            context: The broker's parts.
            catalog: Topics and groups.
            kept: What consumers are acknowledging or keeping longer right now.
            store_host: Packed address in message ids.
            on_buried: Called with the topic when one of its messages is out of the way.
        """
        self._context = context
        self._catalog = catalog
        self._kept = kept
        self._store_host = store_host
        self._on_buried = on_buried
        self._under_way = UnderWay(context.raft, context.log)

    def is_under_way(self, place: PoppedMessageKey) -> bool:
        """Whether a message is on its way to the dead letters."""
        return place in self._under_way

    def bury(
        self,
        group: str,
        topic: str,
        queue_id: int,
        dead: Dead,
        callback: Callable[[DLedgerError | None], None] | None = None,
    ) -> bool:
        """Has a message buried, unless something else is under way for it.

        Args:
            group: Whose dead letter it becomes.
            topic, queue_id: Where it is.
            dead: The message.
            callback: Is told what became of it: once it is committed, or why it is not. Then it is
                not put off, either.

        Returns:
            Whether it is on its way now.
        """
        place = (group, topic, queue_id, dead.offset)
        if place in self._under_way or place in self._kept:
            return False
        config = self._context.store.group(group)
        if config is None or not self._has_room():
            return False
        self._under_way.begin([place])

        def settled(error: DLedgerError | None) -> None:
            if callback is not None:
                self._end(place, error)
                callback(error)
            elif error is None or not error.definite:
                self._end(place, error)
            else:
                logger.warning("dead letter not stored: place=%s reason=%s", place, error)
                self._put_off(place, dead)

        def made(letters: TopicConfig | None, error: DLedgerError | None) -> None:
            if letters is None:
                settled(definite_failure(error, "topic of dead letters"))
                return
            try:
                self._store(config, letters, topic, queue_id, dead, settled)
            except FATAL_ERRORS:
                raise
            except DLedgerError as refused:
                settled(refused)

        try:
            self._catalog.ensure_topic(names.dead_letter_topic_config(group), made)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            settled(error)
        return True

    def _put_off(self, place: PoppedMessageKey, dead: Dead) -> None:
        """Has a message that cannot be buried now come again later, behind others."""
        change = Change(*place[:3], dead.key, dead.offset, PUT_OFF_MS)
        now_ms, group_ms = self._context.clock.wall_ms(), self._context.group_clock.stamp_ms()
        command = ChangeVisibility(now_ms, [change], group_ms)
        try:
            self._context.gate.check()
            self._context.raft.propose(
                encode_entry(command), lambda _result, error: self._end(place, error)
            )
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            logger.debug("message not put off: place=%s reason=%s", place, error)
            self._under_way.end([place])

    def _end(self, place: PoppedMessageKey, error: DLedgerError | None) -> None:
        self._under_way.end([place], error)
        if error is None:
            self._on_buried(place[1])

    def _has_room(self) -> bool:
        if len(self._under_way) >= UNDER_WAY_MAX:
            self._under_way.forget_decided()
        return len(self._under_way) < UNDER_WAY_MAX

    def _store(
        self,
        group: GroupConfig,
        letters: TopicConfig,
        topic: str,
        queue_id: int,
        dead: Dead,
        settled: Callable[[DLedgerError | None], None],
    ) -> None:
        ack = Ack(
            group.name, topic, queue_id, dead.key, pack_bits(1 << dead.offset - dead.key.start)
        )
        stored = bytes(self._context.log.read(dead.physical_offset, dead.size_bytes))
        message = decode_stored(stored, decompress=False)
        failed = message.reconsume_times + dead.deliveries - 1
        back = dead_letters.send_back(
            msgspec.structs.replace(message, reconsume_times=failed),
            group,
            delay_level=-1,
            reconsume_max=None,
            reason=dead.reason or TIMEOUT_REASON,
            now_ms=self._context.clock.wall_ms(),
        )
        copy = copy_of(
            message,
            topic=letters.name,
            queue_id=0,
            reconsume_times=back.reconsume_times,
            properties=back.properties,
            raw=encode_properties(back.properties),
            store_host=self._store_host,
        )
        self._context.appender.append(
            letters,
            0,
            [copy],
            lambda _first, _offsets, error: settled(error),
            rider=ended_rider(ack),
        )
