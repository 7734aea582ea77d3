"""The recovery of the messages that forced switches have lost, from all replicas' exports."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from itertools import batched, chain
from typing import Any, Final, NamedTuple

from broker.replicated.transaction_table import GIVEN_UP_TOPIC
from broker.sites.export_files import FAILED, PREPARED
from cli.errors import CommandError, ExitCode, UsageError
from cli.streams.message_parser import MessageParser
from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import ProducerConfig
from dledger.client.producer.producer import AsyncProducer
from dledger.client.results import SendResult
from dledger.codes import FRAME_BYTES_MAX, ResponseCode
from dledger.errors import (
    DLedgerError,
    InvalidParameterError,
    MessageRejectedError,
    RouteNotFoundError,
    TopicNotFoundError,
)
from dledger.message import Property
from dledger.message.json_format import message_to_json
from dledger.model import MessageQueue, TopicConfig
from dledger.remoting.bodies.exports import ExportFile, LostChange, Span

_TIMEOUT_S: Final = 60.0
_PROGRESS_S: Final = 5.0
_STAMP: Final = re.compile(r"exported-(\d{4})(\d\d)(\d\d)-(\d\d)(\d\d).*")


class Kind(Enum):
    """The kinds of lost messages. A committed transaction makes its open one needless."""

    MESSAGE = "messages"
    TRANSACTION = "transactions"  # open or abandoned
    RETRY = "retries"  # or a dead letter, or its replay; only listed or discarded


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

    topic: str
    fields: dict[str, Any]
    span: Span

    @classmethod
    def of(cls, source: Source, line: bytes, span: Span) -> Lost:
        """Parse a line. A damaged one becomes a message that cannot be sent."""
        try:
            fields = json.loads(line)
            real_topic = fields["properties"].get(Property.REAL_TOPIC, source.topic)
            if fields["topic"] == GIVEN_UP_TOPIC:
                fields["topic"] = real_topic
                fields["properties"][Property.TRANSACTION_PREPARED] = "true"
            return cls(fields["topic"], fields, span)
        except ValueError, LookupError, TypeError, AttributeError:
            return cls(source.topic, {"damaged_line": line.decode(errors="replace")}, span)

    @property
    def key(self) -> Hashable:
        """Its key among all exports. If it is recovered and lost again, its born time is new."""
        return self.topic, self.fields.get("dedup_id"), self.fields.get("born_timestamp_ms")


type _Page = tuple[Span, list[Lost]]


@dataclass
class Tally:
    """The numbers of a topic's lost messages of each kind, and of those that each group consumed.

    `unknown` counts the messages whose export does not say who consumed them.
    """

    topic: str
    messages: int = 0
    transactions: int = 0
    retries: int = 0
    consumed: Counter[str] = field(default_factory=Counter)
    unknown: int = 0


class Recovery:
    """One run of `dledger site recover`. Create it with `of`.

    Attributes:
        changes: The descriptions of the lost administrative changes, by the time of their switch.
        unchecked: The reason for each replica or broker group whose exports are unknown.
        incomplete: The replicas whose unsettled exports lack damaged entries.
        failures: The errors of the messages that could not be sent, by topic.
        sent, duplicates: The numbers of messages that were stored, and that had been stored before.
    """

    def __init__(self, admin: AsyncAdmin, topics: Collection[str]) -> None:
        self._admin = admin
        self._topics = {*topics}
        self._sources: list[Source] = []
        self._lost_topics: defaultdict[str, dict[str, TopicConfig]] = defaultdict(dict)
        self._rebound: set[tuple[str, str]] = set()  # exchanges with lost bindings, by export
        self._queues: dict[str, list[MessageQueue]] = {}
        self._open: set[tuple[str, str]] = set()  # transactions, by topic and message id
        self._stopped: set[str] = set()  # topics
        self._unsent: set[Hashable] = set()  # keys
        self.changes: dict[str, dict[str, None]] = {}
        self.unchecked: dict[str, str] = {}
        self.incomplete: set[str] = set()
        self.failures: dict[str, list[str]] = {}
        self.sent = self.duplicates = 0

    @classmethod
    async def of(cls, admin: AsyncAdmin, topics: Collection[str]) -> Recovery:
        """Ask all replicas for their exports of these topics, or of all if there are none."""
        await (recovery := cls(admin, topics))._survey()
        if unknown := recovery._topics - {it.topic for it in recovery._sources}:
            raise UsageError(f"no export has the topic {min(unknown)}: run without --topic")
        return recovery

    async def _survey(self) -> None:
        halves = await self._admin.waiting().halves()  # it also names the groups that are down
        self._sources, self.unchecked = [], {**halves.missing}
        self._open = {
            (it.topic, it.unique_key) for own in halves.found.values() for it in own.halves
        }
        for group in sorted((await self._admin.cluster()).brokers):
            members = (await self._admin.replicas(group)).members
            asked = (self._admin.sites().exports(each.address) for each in members)
            responses = await asyncio.gather(*asked, return_exceptions=True)
            for member, exports in zip(members, responses, strict=True):
                if isinstance(exports, BaseException):
                    self.unchecked[member.id] = str(exports)
                    continue
                sources = (Source(member.address, file) for file in exports.files)
                self._sources += [it for it in sources if it.topic in (self._topics or {it.topic})]
                if any(it.unsettled and not it.is_complete for it in exports.files):
                    self.incomplete.add(member.id)
                for directory, changes in exports.changes.items():
                    for change in changes:
                        self._record(group, directory, change)
        if any(it.kind is Kind.TRANSACTION and it.file.unsettled for it in self._sources):
            too_many = (name for name, own in halves.found.items() if not own.is_whole)
            self.unchecked |= dict.fromkeys(too_many, "it has too many open transactions to list")
        # Complete exports that begin together are prefixes of each other, so this keeps the order.
        self._sources.sort(key=lambda s: (not s.file.is_complete, s.file.first_ms, -s.file.size))

    def _record(self, group: str, directory: str, change: LostChange) -> None:
        moment = _STAMP.sub(r"\1-\2-\3 \4:\5 UTC", directory)
        self.changes.setdefault(moment, {})[change.text] = None
        self._rebound.add((directory, change.exchange))
        if change.topic is not None:
            self._lost_topics[change.topic.name][group] = change.topic

    async def tally(self, visit: Callable[[dict[str, Any]], None]) -> list[Tally]:
        """Count the unsettled messages, and pass each one's line to `visit`."""
        found = {name: Tally(name) for name in sorted(it.topic for it in self._sources)}
        async for source, _, needed in self._pages(*Kind):
            tally, kind = found[source.topic], source.kind
            setattr(tally, kind.value, getattr(tally, kind.value) + len(needed))
            for lost in needed:
                visit(lost.fields)
                if kind is Kind.MESSAGE:
                    tally.consumed.update(groups := lost.fields.get("consumed_by"))
                    tally.unknown += groups is None
        return [it for it in found.values() if it.messages or it.transactions or it.retries]

    async def discard(self) -> None:
        """Settle the listed messages without sending them."""
        for address, file in self._sources:
            for span in file.unsettled:
                await self._admin.sites().settle_export(
                    address, file.name, *span, is_discarded=True
                )

    async def send(
        self, nameservers: Sequence[str], report: Callable[[str], None], *, is_forced: bool = False
    ) -> None:
        """Send and settle the messages that are still unsettled, except retries.

        Unless `is_forced`, send nothing if a replica is unchecked, since it may have settled them.
        """
        listed = {(it.address, it.file.name) for it in self._sources}
        await self._survey()
        if {(it.address, it.file.name) for it in self._sources if it.file.unsettled} - listed:
            raise CommandError("further exports have appeared: run the command again")
        for address, file in self._sources[:1]:  # without that right, messages lose their identity
            await self._admin.sites().settle_export(address, file.name, 0, 0)
        config = ProducerConfig(send_timeout_s=_TIMEOUT_S, message_bytes_max=FRAME_BYTES_MAX // 2)
        report_s = time.monotonic() + _PROGRESS_S
        async with AsyncProducer("dledger-cli", nameserver=nameservers, config=config) as producer:
            async for source, (page, lines), needed in self._pages(Kind.MESSAGE, Kind.TRANSACTION):
                if needed and self.unchecked and not is_forced:
                    raise CommandError(
                        f"nothing was sent, because {', '.join(self.unchecked)} may have recorded "
                        "an earlier recovery: remove the cause, or pass --allow-unchecked",
                        ExitCode.UNKNOWN,
                    )
                await self._send(producer, source, needed)
                for span in _gaps(page, [it.span for it in lines if it.key in self._unsent]):
                    await self._admin.sites().settle_export(source.address, source.file.name, *span)
                if time.monotonic() >= report_s:
                    report_s = time.monotonic() + _PROGRESS_S
                    report(f"sent {self.sent + self.duplicates:,}")

    async def _send(self, producer: AsyncProducer, source: Source, batch: list[Lost]) -> None:
        name, sends = source.topic, []
        self._unsent.update(lost.key for lost in batch)
        for lost in batch:
            if name not in self._stopped:
                try:
                    self._check_bindings(source)
                    sends.append((lost, await self._begin(producer, source.kind, lost)))
                except DLedgerError as error:
                    self._fail(name, lost, error)
        for lost, future in sends:
            try:
                is_duplicate = (await future).deduplicated
            except DLedgerError as error:
                self._fail(name, lost, error)
            else:
                self._unsent.remove(lost.key)
                self.duplicates += is_duplicate
                self.sent += not is_duplicate

    def _check_bindings(self, source: Source) -> None:
        """Refuse to send to an exchange that may drop the tasks, unless the operator names it."""
        export = source.file.name.partition("/")[0]
        if (export, source.topic) in self._rebound and not self._topics:
            raise InvalidParameterError(
                "bindings to this exchange were lost too: start the workers of their queues, and "
                f"then pass --topic {source.topic}"
            )

    def _fail(self, name: str, lost: Lost, error: DLedgerError) -> None:
        """Record an error. Only an invalid message is passed: other errors would leave a gap."""
        is_illegal = getattr(error, "code", None) == ResponseCode.MESSAGE_ILLEGAL
        if not (is_illegal or isinstance(error, MessageRejectedError)):
            self._stopped.add(name)
        text = f"message {lost.fields.get('message_id', 'without an id')}: {error}"
        self.failures.setdefault(name, []).append(text)

    async def _begin(
        self, producer: AsyncProducer, kind: Kind, lost: Lost
    ) -> Awaitable[SendResult]:
        """Begin to send a message. An open transaction is opened again, for its group to decide."""
        if lost.topic not in self._queues:
            await self._ensure_topic(lost.topic)
            self._queues[lost.topic] = await producer.queues(lost.topic)
        await producer.wait_room()
        outgoing = MessageParser(topic=lost.topic).read_object(lost.fields)
        queue = outgoing.queue_among(self._queues[lost.topic])
        if kind is Kind.TRANSACTION:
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

    async def _pages(self, *kinds: Kind) -> AsyncIterator[tuple[Source, _Page, list[Lost]]]:
        """Yield the unsettled pages, each with all its lines and with the needed ones."""
        seen: set[Hashable] = set()
        for kind in kinds if any(it.file.unsettled for it in self._sources) else ():
            sources = [it for it in self._sources if it.kind is kind]
            for source in sources:  # a replica that returns late has lines that others have settled
                settled = _gaps((0, source.file.size), source.file.unsettled)
                async for _, lines in self._read(source, settled):
                    seen.update(lost.key for lost in lines)
            for source in sources:
                async for page, lines in self._read(source, source.file.unsettled):
                    new = {it.key: it for it in lines if it.key not in seen}
                    seen.update(new)
                    needed = [*new.values()]
                    if kind is Kind.TRANSACTION:
                        needed = [it for it in needed if not await self._has_transaction(it)]
                    yield source, (page, lines), needed

    async def _read(self, source: Source, spans: list[Span]) -> AsyncIterator[_Page]:
        sites, name = self._admin.sites(), source.file.name
        for start, stop in spans:
            end = start
            while (position := end) < stop:
                lines, end = await sites.read_export(source.address, name, position, stop)
                yield (position, end), [Lost.of(source, *it) for it in lines]
                end = end if end > position else stop

    async def _has_transaction(self, lost: Lost) -> bool:
        """Return whether it is open or committed. RocketMQ's clients can reuse a message id."""
        if (key := lost.fields.get("message_id")) is None or (lost.topic, key) in self._open:
            return key is not None
        try:
            copies = await self._admin.messages_by_key(lost.topic, key, unique=True)
        except TopicNotFoundError, RouteNotFoundError:
            return False
        body = {it for it in lost.fields.items() if it[0] in ("body", "body_base64")}
        return any(body <= message_to_json(it).items() for it in copies if body)


def _gaps(whole: Span, parts: list[Span]) -> list[Span]:
    """Return what is left of a span without its ordered parts."""
    bounds = batched([whole[0], *chain(*parts), whole[1]], 2, strict=True)
    return [(start, stop) for start, stop in bounds if start < stop]
