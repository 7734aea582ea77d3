"""What the lost log entries say beside their messages: who consumed, and what was administered."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Final

import msgspec

from broker.dedup.log_rows import rows_of
from broker.replicated.attached_commands import DecodedAttachedCommand, decode_attached
from broker.replicated.attached_offsets import ATTACHED_OFFSET
from broker.replicated.catalog_commands import UpdateCatalog, WriteRows
from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.dedup_table import IdRow, split_digests
from broker.replicated.pop_commands import ATTACHED_FINAL_ACK, Ack
from broker.replicated.pop_table import offsets_of, unpack_bits
from broker.replicated.state_machine import Buffer, Entry
from broker.replicated.users import PUBLICATION, SHARED, ChangeAccess
from broker.system_topics import is_tool_group
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.dedup import DIGEST_ID_PREFIX
from dledger.message.send_rules import CARRIER_TOPICS
from dledger.remoting.bodies.exports import LostChange
from store.state.state_store import StateStore
from store.state.write_batch import ConsumerOffset

type Queue = tuple[str, int]  # the topic and the queue ID

_CHANGES: Final[dict[int, str]] = {
    CommandType.DELETE_TOPIC: "deleted topic {0.name}",
    CommandType.DELETE_GROUP: "deleted consumer group {0.name}",
    CommandType.RELEASE_TOPIC: "released topic {0.topic} from consumer group {0.group}",
    CommandType.SET_REQUEST_MODE: "set the mode of consumer group {0.group} in topic {0.topic}",
    CommandType.DISCARD_JOBS: "discarded jobs of consumer group {0.group}",
    CommandType.SET_RETIRED: "retired this broker group, or put it back into service",
}
_ACCESS_ROWS: Final = {b"u": "user", b"r": "the rules of user", b"t": "team"}


class LostHistory:
    """The facts in the lost entries.

    Attributes:
        changes: The latest administrative change of each description, in order.
        dedup_ids: The ids that producers gave, by the physical offset of their messages.
    """

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self.changes: dict[str, LostChange] = {}
        self.dedup_ids: dict[int, str] = {}
        self._digests: set[bytes] = set()
        self._committed: dict[Queue, dict[str, int]] = {}
        self._acked: defaultdict[Queue, dict[str, set[int]]] = defaultdict(dict)

    def record(self, entry: Entry) -> None:
        """Record the next entry."""
        for row, _ in rows_of(entry, self._store.rows):  # compaction may have left only a copy
            self._record_ids(row)
        match (body := entry.body)[0]:
            case CommandType.MESSAGES_WITH_COMMANDS:
                self._record_attached(decode_attached(body)[0])
            case CommandType.COMPLETE_INPUT:
                self._record_attached(decode_entry(body).decoded())
            case CommandType.COMMIT_OFFSETS:
                for offset in decode_entry(body).offsets:
                    self._commit(*offset)
            case CommandType.ACK_MESSAGES:
                for ack in decode_entry(body).acks:
                    self._ack(ack)
        for change in _changes(body):
            self.changes.pop(change.text, None)
            self.changes[change.text] = change

    def consumers(self, queue: Queue, offset: int) -> list[str]:
        """Return the consumer groups that had acknowledged a message, or had moved past it."""
        groups = {group for group, end in self._offsets(queue).items() if offset < end}
        groups.update(group for group, acked in self._acked[queue].items() if offset in acked)
        return sorted(group for group in groups if not is_tool_group(group))

    def _record_attached(self, commands: Iterable[DecodedAttachedCommand]) -> None:
        for attached in commands:
            if attached.kind == ATTACHED_OFFSET:
                self._commit(*msgspec.msgpack.decode(attached.payload, type=ConsumerOffset))
            elif attached.kind == ATTACHED_FINAL_ACK:
                self._ack(msgspec.msgpack.decode(attached.payload, type=Ack))

    def _record_ids(self, row: IdRow) -> None:
        starts = accumulate(row.sizes, initial=row.physical_offset)
        for start, size, digest in zip(starts, row.sizes, split_digests(row.digests), strict=False):
            # Marks and imported ids have no message in this log. An id can recur after its window.
            if size and not row.broker_name and digest not in self._digests:
                self._digests.add(digest)
                self.dedup_ids[start] = DIGEST_ID_PREFIX + digest.hex()

    def _offsets(self, queue: Queue) -> dict[str, int]:
        if queue not in self._committed:
            store = self._store
            groups = store.groups_in(queue[0])
            self._committed[queue] = {it: store.consumer_offset(it, *queue) or 0 for it in groups}
        return self._committed[queue]

    def _commit(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        offsets = self._offsets((topic, queue_id))
        offsets[group] = max(offset, offsets.get(group, 0))

    def _ack(self, ack: Ack) -> None:
        acked = self._acked[ack.topic, ack.queue_id].setdefault(ack.group, set())
        acked.update(offsets_of(ack.key.start, unpack_bits(ack.bits)))


def _changes(body: Buffer) -> Iterator[LostChange]:
    """Describe an entry if it is an administrative change. Secrets are left out."""
    match body[0]:
        case CommandType.PUT_TOPIC:
            topic = decode_entry(body).config
            if not (topic.name.startswith(GROUP_TOPIC_PREFIXES) or topic.name in CARRIER_TOPICS):
                yield LostChange(f"created or changed topic {topic.name}", topic)
        case CommandType.PUT_GROUP if not (put := decode_entry(body)).only_create:
            yield LostChange(f"created or changed consumer group {put.config.name}")
        case CommandType.RESET_OFFSETS if (reset := decode_entry(body)).offsets:
            yield LostChange(f"reset consumer group {reset.group} in topic {reset.topic}")
        case CommandType.DELETE_QUEUE:
            deletion = decode_entry(body)
            deleted = "consumer group" if deletion.group_only else "task queue"
            yield LostChange(f"deleted {deleted} {deletion.name}")
        case CommandType.CHANGE_BINDINGS:
            change = decode_entry(body)
            text = f"changed the bindings of task queue {change.queue} to {change.topic}"
            yield LostChange(text, exchange=change.topic)
        case CommandType.PUT_FILTERS:
            put = decode_entry(body)
            if any(text != "*" for _, text in put.filters):  # every subscription stores a filter
                yield LostChange(f"filtered topic {put.topic} for consumer group {put.group}")
        case CommandType.PUT_SETTINGS:
            for name, value in decode_entry(body).values:
                yield LostChange(f"set {name} to {value}")
        case CommandType.CHANGE_ACCESS | CommandType.UPDATE_CATALOG:
            for key, value in _access_rows(decode_entry(body)):
                if kind := _ACCESS_ROWS.get(key[:1]):
                    verb = "created or changed" if value else "deleted"
                    yield LostChange(f"{verb} {kind} {key[1:].decode(errors='replace')}")
        case type_ if type_ in _CHANGES:
            yield LostChange(_CHANGES[type_].format(decode_entry(body)))


def _access_rows(command: ChangeAccess | UpdateCatalog) -> Sequence[tuple[bytes, bytes | None]]:
    """Return the users, rules and teams that a request has changed. Copies of them do not count."""
    if isinstance(command, ChangeAccess):
        return command.rows
    if not isinstance(command.step, WriteRows) or PUBLICATION in command.step.change.values:
        return []
    rows = command.step.change.values.items()
    return [(key[len(SHARED) :].encode(), value) for key, value in rows if key.startswith(SHARED)]
