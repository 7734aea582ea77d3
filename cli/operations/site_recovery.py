"""The recovery of the messages that forced switches have lost, from all replicas' exports."""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter, defaultdict
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Hashable,
    Mapping,
    Sequence,
)
from enum import Enum
from typing import Any, Final, NamedTuple, TypedDict

from broker.replicated.transaction_table import GIVEN_UP_TOPIC
from broker.sites.export_files import FAILED, PREPARED
from cli.streams.message_parser import MessageParser
from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import ProducerConfig
from dledger.client.producer.producer import AsyncProducer
from dledger.client.results import SendResult
from dledger.codes import FRAME_BYTES_MAX, ResponseCode
from dledger.errors import (
    DLedgerError,
    MessageRejectedError,
    RouteNotFoundError,
    TopicNotFoundError,
)
from dledger.message import Property
from dledger.message.json_format import message_to_json
from dledger.model import MessageQueue, TopicConfig
from dledger.remoting.bodies.exports import ExportFile

_TIMEOUT_S: Final = 60.0
_PROGRESS_S: Final = 5.0


class Kind(Enum):
    """The kinds of lost messages. A line of one kind can make those of later kinds needless."""

    MESSAGE = "messages"
    TRANSACTION = "transactions"  # open or abandoned
    RETRY = "retries"  # or a dead letter, or its replay


_ORIGINAL_TOPIC: Final = {Kind.TRANSACTION: Property.REAL_TOPIC, Kind.RETRY: Property.RETRY_TOPIC}


class Source(NamedTuple):
    """An exported file, and the replica that serves it."""

    address: str
    file: ExportFile

    @property
    def topic(self) -> str:
        """The topic under which its messages were stored."""
        return self.file.name.rpartition("/")[2].removesuffix(".jsonl")

    @property
    def kind(self) -> Kind:
        """The kind of its lines."""
        folder = self.file.name.split("/")[1]
        is_open = folder in (PREPARED, f"{GIVEN_UP_TOPIC}.jsonl")
        return Kind.RETRY if folder == FAILED else Kind.TRANSACTION if is_open else Kind.MESSAGE


class Lost(NamedTuple):
    """A lost message: the topic to which it is sent again, and its exported line."""

    kind: Kind
    topic: str
    fields: dict[str, Any]

    @classmethod
    def of(cls, source: Source, line: bytes) -> Lost:
        """Parse a line. A damaged one becomes a message that cannot be sent."""
        try:
            fields = json.loads(line)
            name = _ORIGINAL_TOPIC.get(source.kind, "")
            return cls(source.kind, fields["properties"].get(name) or fields["topic"], fields)
        except ValueError, LookupError, TypeError, AttributeError:
            return cls(source.kind, source.topic, {"damaged_line": line.decode(errors="replace")})

    @property
    def keys(self) -> list[Hashable]:
        """Its key among all exports, followed by that of the retries which it makes needless."""
        of_retries = self.topic, _content(self.fields)
        if self.kind is Kind.RETRY:
            return [of_retries]
        # A message that was recovered and lost again has the same id, but a new born time.
        own = self.topic, self.fields.get("dedup_id"), self.fields.get("born_timestamp_ms")
        return [own, of_retries]


class Tally(TypedDict):
    """The numbers of a topic's lost messages of each kind, and of those that each group consumed.

    `unknown` counts the messages whose export does not say who consumed them.
    """

    topic: str
    messages: int
    transactions: int
    retries: int
    consumed: Counter[str]
    unknown: int


class Recovery:
    """One run of `dledger site recover`. Create it with `of`.

    Attributes:
        changes: The descriptions of the lost administrative changes.
        unchecked: The reason for each replica or broker group whose exports are unknown.
        incomplete: The replicas whose unsettled exports lack damaged entries.
        failures: The errors of the messages that could not be sent, by topic.
        sent, duplicates: The numbers of messages that were stored, and that had been stored before.
    """

    def __init__(self, admin: AsyncAdmin, topics: Collection[str]) -> None:
        """Unless `topics` is empty, only their messages are listed, sent or discarded."""
        self._admin = admin
        self._topics = topics
        self._sources: list[Source] = []
        self._lost_topics: defaultdict[str, dict[str, TopicConfig]] = defaultdict(dict)
        self._queues: dict[str, list[MessageQueue]] = {}
        self._open: set[tuple[str, str]] = set()  # transactions, by topic and message id
        self._stopped: set[str] = set()  # topics
        self.changes: list[str] = []
        self.unchecked: dict[str, str] = {}
        self.incomplete: set[str] = set()
        self.failures: dict[str, list[str]] = {}
        self.sent = self.duplicates = 0

    @classmethod
    async def of(cls, admin: AsyncAdmin, topics: Collection[str]) -> Recovery:
        """Ask all replicas for their exports."""
        await (recovery := cls(admin, topics))._survey()
        return recovery

    async def _survey(self) -> None:
        for group in sorted((await self._admin.cluster()).brokers):
            members = (await self._admin.replicas(group)).members
            asked = (self._admin.sites().exports(each.address) for each in members)
            responses = await asyncio.gather(*asked, return_exceptions=True)
            for member, exports in zip(members, responses, strict=True):
                if isinstance(exports, BaseException):
                    self.unchecked[member.id] = str(exports)
                    continue
                self._sources += [Source(member.address, file) for file in exports.files]
                if any(not it.is_complete and it.settled < it.size for it in exports.files):
                    self.incomplete.add(member.id)
                for change in exports.changes:
                    self.changes.append(change.text)
                    if change.topic is not None:
                        self._lost_topics[change.topic.name][group] = change.topic
        halves = await self._admin.waiting().halves()
        self.unchecked |= halves.missing
        for found in halves.found.values():
            self._open.update((half.topic, half.unique_key) for half in found.halves)
        self.changes = list(dict.fromkeys(self.changes))
        # Complete exports that begin together are prefixes of each other, so this keeps the order.
        self._sources.sort(
            key=lambda it: (not it.file.is_complete, it.file.first_ms, -it.file.size)
        )

    async def tally(self, visit: Callable[[dict[str, Any]], None]) -> list[Tally]:
        """Count the messages that `send` would send, and pass each one's line to `visit`."""
        found: dict[str, Tally] = {}
        async for source, batch, _ in self._pages():
            for lost in batch:
                visit(lost.fields)
                if (tally := found.get(name := source.topic)) is None:
                    tally = found[name] = Tally(
                        topic=name,
                        messages=0,
                        transactions=0,
                        retries=0,
                        consumed=Counter(),
                        unknown=0,
                    )
                tally[lost.kind.value] += 1
                if lost.kind is Kind.MESSAGE:
                    tally["consumed"].update(groups := lost.fields.get("consumed_by"))
                    tally["unknown"] += groups is None
        return [found[name] for name in sorted(found)]

    async def discard(self) -> None:
        """Settle the messages without sending them."""
        async for source, _, end in self._pages():
            await self._settle(source, end, is_discarded=True)

    async def send(self, nameservers: Sequence[str], report: Callable[[int], None]) -> None:
        """Send the messages and settle them. After a failure, those of other topics are sent."""
        config = ProducerConfig(send_timeout_s=_TIMEOUT_S, message_bytes_max=FRAME_BYTES_MAX // 2)
        async with AsyncProducer("dledger-cli", nameserver=nameservers, config=config) as producer:
            await self._send(producer, report)

    async def _send(self, producer: AsyncProducer, report: Callable[[int], None]) -> None:
        report_s = time.monotonic() + _PROGRESS_S
        async for source, batch, end in self._pages():
            name, sends = source.topic, []
            for lost in batch:
                if name not in self._stopped:
                    try:
                        sends.append((lost, await self._begin(producer, lost)))
                    except DLedgerError as error:
                        self._fail(name, lost, error)
            for lost, future in sends:
                try:
                    is_duplicate = (await future).deduplicated
                except DLedgerError as error:
                    self._fail(name, lost, error)
                else:
                    self.duplicates += is_duplicate
                    self.sent += not is_duplicate
            if name not in self.failures:  # also in the other replicas' exports
                await self._settle(source, end)
            if time.monotonic() >= report_s:
                report_s = time.monotonic() + _PROGRESS_S
                report(self.sent + self.duplicates)

    def _fail(self, name: str, lost: Lost, error: DLedgerError) -> None:
        """Record an error. Only an invalid message is passed: other errors would leave a gap."""
        is_illegal = getattr(error, "code", None) == ResponseCode.MESSAGE_ILLEGAL
        if not (is_illegal or isinstance(error, MessageRejectedError)):
            self._stopped.add(name)
        text = f"message {lost.fields.get('message_id', 'without an id')}: {error}"
        self.failures.setdefault(name, []).append(text)

    async def _begin(self, producer: AsyncProducer, lost: Lost) -> Awaitable[SendResult]:
        """Begin to send a message. An open transaction is opened again, for its group to decide."""
        if lost.topic not in self._queues:
            await self._ensure_topic(lost.topic)
            self._queues[lost.topic] = await producer.queues(lost.topic)
        await producer.wait_room()
        outgoing = MessageParser(topic=lost.topic).read_object(lost.fields)
        queue = outgoing.queue if outgoing.queue in self._queues[lost.topic] else None
        if lost.kind is Kind.TRANSACTION:
            group = lost.fields["properties"].get(Property.PRODUCER_GROUP, producer.group)
            extra = {Property.TRANSACTION_PREPARED: "true", Property.PRODUCER_GROUP: group}
            return producer.send_half(outgoing.message, extra, queue=queue)
        return producer.send(
            outgoing.message, queue=queue, delay=outgoing.delay, dedup_id=outgoing.dedup_id
        )

    async def _ensure_topic(self, name: str) -> None:
        """Create a topic whose creation was lost. A send would create it with default settings."""
        try:
            await self._admin.topic(name)
        except TopicNotFoundError:
            if not (configs := self._lost_topics[name]):
                raise TopicNotFoundError("the topic does not exist: create it") from None
            for group, config in configs.items():
                await self._admin.topology().update(group, config, is_copy=True)
            await self._admin.create_topic(name, broker_names=[*configs])  # waits for its route

    async def _settle(self, source: Source, end: int, *, is_discarded: bool = False) -> None:
        sites = self._admin.sites()
        await sites.settle_export(source.address, source.file.name, end, is_discarded=is_discarded)

    async def _pages(self) -> AsyncIterator[tuple[Source, list[Lost], int]]:
        """Yield the unsettled pages, each with its needed messages and the position after it."""
        pending = [it for it in self._sources if it.file.settled < it.file.size]
        seen: set[Hashable] = set()
        for kind in Kind if pending else ():
            sources = [it for it in self._sources if it.kind is kind]
            for source in sources:  # a replica that returns late has lines that others have settled
                async for lines, _ in self._read(source, 0, source.file.settled):
                    seen.update(key for lost in lines for key in lost.keys)
            for source in sources:
                is_selected = not self._topics or source.topic in self._topics
                async for lines, end in self._read(source, source.file.settled, source.file.size):
                    batch = []
                    for lost in lines:
                        is_new = lost.keys[0] not in seen
                        seen.update(lost.keys)
                        if is_new and is_selected and await self._is_needed(lost):
                            batch.append(lost)
                    if is_selected:
                        yield source, batch, end

    async def _read(
        self, source: Source, position: int, stop: int
    ) -> AsyncIterator[tuple[list[Lost], int]]:
        while position < stop:
            name = source.file.name
            lines, end = await self._admin.sites().read_export(source.address, name, position, stop)
            yield [Lost.of(source, line) for line in lines], end
            position = end if end > position else stop

    async def _is_needed(self, lost: Lost) -> bool:
        """Return False if the cluster has a transaction already, or delivers a retry's original.

        The acknowledgement of that original was lost with the retry, if they share a broker group.
        """
        fields = lost.fields
        if lost.kind is Kind.MESSAGE or "message_id" not in fields:
            return True
        key, is_transaction = fields["message_id"], lost.kind is Kind.TRANSACTION
        if is_transaction and (lost.topic, key) in self._open:
            return False
        try:
            copies = await self._admin.messages_by_key(lost.topic, key, unique=True)
        except TopicNotFoundError, RouteNotFoundError:
            return True
        return not any(
            _content(message_to_json(it)) == _content(fields)
            for it in copies
            if is_transaction or it.broker_name == fields["broker_name"]
        )


def _content(fields: Mapping[str, Any]) -> Hashable:
    """Return what a message shares with its copies. RocketMQ's clients can reuse a message id."""
    return fields.get("message_id"), hash((fields.get("body"), fields.get("body_base64")))
