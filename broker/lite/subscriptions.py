"""Handler for LITE_SUBSCRIPTION_CTL, and the expiry of subscriptions. Leader only.

Subscriptions are replicated, so they survive a leader change. A renewal that changes nothing
writes no log entry: only the leader knows when it last heard from a client.

Subscriptions can vanish under a running client: they expire, their parent is created again, or the
state is restored. A leader therefore serves a client's pops only once it has seen the client's
whole list for this parent. Clients that cannot renew on demand are served regardless.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from broker.access.permissions import LITE_SUBSCRIPTIONS_IN_BODY
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.lite_rules import (
    GroupRules,
    TooManySubscriptionsError,
    group_rules,
    not_a_parent,
)
from broker.pull.admission import check_group_may_consume, readable_topic
from broker.reading.message_reader import MessageReader
from broker.replicated.commands import encode_entry
from broker.replicated.forced_switch import may_be_outdated
from broker.replicated.lite_commands import ChangeSubscriptions
from broker.replicated.lite_table import QUEUE_ID, LiteTable, Subscription
from broker.replicated.pop_leases import holder_of
from broker.service import Service
from broker.topics.auto_creation import AutoCreator
from dledger import lite
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import InvalidParameterError, RequestError
from dledger.lite import BIND_TOPIC
from dledger.model import TopicConfig
from dledger.remoting.bodies.lite import (
    EXT_EVICTED,
    POLICY_LAST,
    POLICY_MAX,
    POLICY_MIN,
    OffsetOption,
    SubscriptionChange,
    decode_subscription_changes,
)
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from store.state.feature_tables import RowReader

logger = logging.getLogger(__name__)

# A client that neither pops nor renews for this long loses its subscriptions.
SILENCE_MAX_MS: Final = 180_000
# A renewal may have been assembled before the client's latest subscription. It removes none that
# is younger than this, unless a forced switch lies between them.
RENEWAL_RACE_MS: Final = 10_000
EVICTIONS_REPORTED_MAX: Final = 256
CHANGES_MAX: Final = 64
_TAIL_ROWS_MAX: Final = 20_000  # of all lite topics of a change, to find other groups' replays
# Consuming needs subscriptions, but they must not take the room for acknowledgements.
_COUNT_ON_A_FULL_DISK: Final = 1000  # of one parent
_DISK_BYTES: Final = 1000  # of one, in the state and its snapshots
CLIENT_ID_LENGTH_MAX: Final = 1024


class RenewalNeededError(RequestError):
    """The client's subscriptions may differ from the stored ones. The pop had no effect."""

    retryable = True
    response_code = ResponseCode.SUBSCRIPTION_NOT_LATEST


@dataclass(slots=True)
class _Contact:
    """What this leader has heard from a client.

    Attributes:
        seen_s: The monotonic time of its latest request. Clients renew in real time.
        is_confirmed: Whether its list of subscriptions is known to match the stored one.
        is_expiring: Whether the removal of its subscriptions is proposed.
    """

    seen_s: float = 0.0
    is_confirmed: bool = False
    is_expiring: bool = False


class LiteSubscriptions(Service):
    """Handler that changes the subscriptions of lite consumers."""

    def __init__(self, context: BrokerContext, creator: AutoCreator, reader: MessageReader) -> None:
        self._context = context
        self._creator = creator
        self._reader = reader
        # By topic id, consumer group and client.
        self._contacts: dict[tuple[int, str], dict[bytes, _Contact]] = {}

    @handles(
        Code.LITE_SUBSCRIPTION_CTL,
        at=HandledBy.LEADER,
        requires=[LITE_SUBSCRIPTIONS_IN_BODY],
    )
    async def change(self, connection: Connection, command: Command) -> None:
        """Add, remove or renew subscriptions. A change without an id seeks again if repeated.

        Durability: a change is committed on a majority before the response.
        """
        changes = decode_subscription_changes(command.body)
        if not 0 < len(changes) <= CHANGES_MAX:
            raise InvalidParameterError(f"expected 1 to {CHANGES_MAX} subscription changes")
        evicted = [name for change in changes for name in await self._change(change)]
        connection.reply(command, 0, {EXT_EVICTED: ",".join(evicted[:EVICTIONS_REPORTED_MAX])})

    async def _change(self, change: SubscriptionChange) -> list[str]:
        """Apply one change; return the lite topics that it lists but the client has lost."""
        context, group = self._context, change.group
        context.gate.check()
        topic, rules = admit_consumer(context, change.topic, group, change.client_id)
        check_group_may_consume(context, self._creator, group)
        names = _checked_names(change, rules)
        table, client = LiteTable(context.store.rows, topic.topic_id), holder_of(change.client_id)
        contact = self.seen(topic.topic_id, group, client)
        now_ms = context.group_clock.now_ms()
        is_complete = change.action.startswith("COMPLETE")
        known = table.subscriptions(group, client) if is_complete else {}
        added, removed = _difference(context.store.rows, change, names, known, now_ms)
        self._check_limits(table, rules, change, added, removed)
        command = ChangeSubscriptions(
            topic.topic_id,
            group,
            change.client_id,
            now_ms,
            added,
            removed,
            self._seeks(table, rules, change, names),
            is_exclusive=rules.is_exclusive,
            takes_over=change.action == "PARTIAL_ADD",
            change_id=change.id,
        )
        if added or removed:
            await context.raft.submit(encode_entry(command))
        if not change.action.endswith("ADD"):
            return []
        rows = ((name, table.subscription(group, client, name)) for name in names)
        evicted = [name for name, row in rows if row is not None and row.is_evicted]
        if len(evicted) > EVICTIONS_REPORTED_MAX:
            contact.is_confirmed = False
        elif is_complete or (change.id is not None and change.id.sequence == 0):
            contact.is_confirmed = True
        return evicted

    def check_confirmed(self, topic_id: int, group: str, client: bytes) -> None:
        """Raise `RenewalNeededError` unless a client is known to have the stored subscriptions."""
        contact = self._contact(topic_id, group, client)
        if contact is None or not contact.is_confirmed or contact.is_expiring:
            raise RenewalNeededError("the lite subscriptions may have changed: renew them")

    def require_renewal(self, topic_id: int, group: str, client: bytes) -> None:
        """Have a client renew its subscriptions before its next pop."""
        if (contact := self._contact(topic_id, group, client)) is not None:
            contact.is_confirmed = False

    def _check_limits(
        self,
        table: LiteTable,
        rules: GroupRules,
        change: SubscriptionChange,
        added: list[str],
        removed: list[str],
    ) -> None:
        group, client = change.group, holder_of(change.client_id)
        growth = sum(table.subscription(group, client, name) is None for name in added)
        growth -= len(removed)
        if growth <= 0:
            return
        row = table.client(group, client)
        if growth + (0 if row is None else row.subscription_count) > rules.client_quota:
            raise TooManySubscriptionsError(
                f"a client of consumer group {group} may have {rules.client_quota} subscriptions: "
                f"unsubscribe, or raise the group's attribute {lite.CLIENT_QUOTA}"
            )
        limit = self._context.config.limits.lite_subscriptions_max
        count = table.parent().subscription_count + growth
        if count > _COUNT_ON_A_FULL_DISK:
            self._context.gate.check_messages(growth * _DISK_BYTES)
        if count > limit:
            raise TooManySubscriptionsError(
                f"limits.lite_subscriptions_max = {limit} is reached below topic {change.topic}"
            )

    def _seeks(
        self, table: LiteTable, rules: GroupRules, change: SubscriptionChange, names: list[str]
    ) -> list[tuple[str, int]]:
        """Return the new positions that an offset option or the group's rules ask for."""
        group, client, option = change.group, holder_of(change.client_id), change.offset_option
        if change.action == "PARTIAL_REMOVE" and rules.rewinds_on_unsubscribe:
            # Not after an eviction: the lite topic belongs to another client now.
            return [(name, 0) for name in names if table.is_subscribed(group, client, name)]
        if change.action != "PARTIAL_ADD":
            return []
        if option is not None and option != OffsetOption("POLICY", POLICY_LAST):
            if lite.WILDCARD in names:
                raise InvalidParameterError(
                    "a wildcard subscription takes no offset option: reset the consumer group"
                )
            if option.type == "TAIL_N" and option.value > 0:
                rows_max = _TAIL_ROWS_MAX // max(1, len(names))
                return [
                    (name, self._tail(table, name, group, option.value, rows_max)) for name in names
                ]
            return [(name, self._offset(table, name, option)) for name in names]
        if rules.is_exclusive and rules.rewinds_on_takeover:
            return [(name, 0) for name in names if set(table.subscribers(name, group)) - {client}]
        return []

    def _tail(self, table: LiteTable, name: str, group: str, count: int, rows_max: int) -> int:
        """Return the offset of the last `count` messages that are for a group.

        Only the last `rows_max` messages are examined. Earlier ones are assumed to be for it.
        """
        size, topic = min(count, rows_max), table.topic(name)
        while True:
            start = self._offset(table, name, OffsetOption("TAIL_N", size))
            own = table.offsets_for(name, group, start, size)
            if len(own) >= count:
                return own[-count]
            if topic is None or table.count_from(name, topic, start) < size:
                return start
            if size == rows_max:
                return self._offset(table, name, OffsetOption("TAIL_N", size + count - len(own)))
            size = min(size * 4, rows_max)

    def _offset(self, table: LiteTable, name: str, option: OffsetOption) -> int:
        """Return the offset that an option denotes in a lite topic."""
        low, high = self._context.store.queue_bounds(table.topic_id, QUEUE_ID)
        policies = {POLICY_MIN: low, POLICY_MAX: high}
        if option.value < 0 or (option.type == "POLICY" and option.value not in policies):
            raise InvalidParameterError(f"invalid offset option {option.type} {option.value}")
        if option.type == "POLICY":
            return policies[option.value]
        if option.type == "OFFSET":
            offset = self._context.numbering.position(table.topic_id, QUEUE_ID, option.value)
            return low if offset is None else min(offset, high)
        topic = table.topic(name)

        def is_included(offset: int) -> bool:
            if option.type == "TAIL_N":
                return topic is None or table.count_from(name, topic, offset) <= option.value
            stored_ms = self._reader.required_timestamp(table.topic_id, QUEUE_ID, offset)
            return stored_ms is not None and stored_ms >= option.value

        return low + bisect_left(range(low, high), True, key=is_included)

    # --- expiry ---------------------------------------------------------------------------------

    def seen(self, topic_id: int, group: str, client: bytes) -> _Contact:
        """Record that a client is alive."""
        contact = self._contacts.setdefault((topic_id, group), {}).setdefault(client, _Contact())
        contact.seen_s = self._context.clock.monotonic()
        return contact

    def seen_ms(self, topic_id: int, group: str, client: bytes) -> int | None:
        """Return the wall time at which this leader last heard from a client, or None."""
        if (contact := self._contact(topic_id, group, client)) is None:
            return None
        clock = self._context.clock
        return clock.wall_ms() - int((clock.monotonic() - contact.seen_s) * 1000)

    def _contact(self, topic_id: int, group: str, client: bytes) -> _Contact | None:
        return self._contacts.get((topic_id, group), {}).get(client)

    def is_active(self, topic_id: int, group: str, client: bytes | None) -> bool:
        """Return whether a client, or with None any client of the group, has not expired."""
        clients = self._contacts.get((topic_id, group), {})
        return bool(clients) if client is None else client in clients

    async def expire(self, topic_ids: list[int]) -> None:
        """Remove the subscriptions of silent clients. A new leader gives each the full time.

        Raises:
            DLedgerError: As for `RaftNode.submit`.
        """
        context = self._context
        for topic_id in topic_ids:
            for group, client in LiteTable(context.store.rows, topic_id).clients():
                if not self.is_active(topic_id, group, client):
                    self.seen(topic_id, group, client)
        for (topic_id, group), clients in list(self._contacts.items()):
            table = LiteTable(context.store.rows, topic_id)
            for client in list(clients):
                now_ms, contact = context.group_clock.now_ms(), clients[client]
                if (context.clock.monotonic() - contact.seen_s) * 1000 <= SILENCE_MAX_MS:
                    continue
                if (row := table.client(group, client)) is not None:
                    names = list(table.subscriptions(group, client))
                    command = ChangeSubscriptions(topic_id, group, row.client_id, now_ms, [], names)
                    contact.is_expiring = True
                    try:
                        await context.raft.submit(encode_entry(command))
                    finally:
                        contact.is_expiring = contact.is_confirmed = False
                    logger.info(
                        "lite subscriptions expired: group=%s client=%r count=%d",
                        group,
                        row.client_id,
                        len(names),
                    )
                del clients[client]
            if not clients:
                self._contacts.pop((topic_id, group), None)

    def on_serving(self, term: int) -> None:
        """Forget what was heard in an earlier term."""
        self._contacts = {}

    def on_stopped_serving(self) -> None:
        """Forget what was heard in this term."""
        self._contacts = {}


def _checked_names(change: SubscriptionChange, rules: GroupRules) -> list[str]:
    names = list(dict.fromkeys(change.lite_topics))
    if len(names) > lite.CLIENT_QUOTA_MAX:
        raise TooManySubscriptionsError(f"a request may name {lite.CLIENT_QUOTA_MAX} lite topics")
    for name in names:
        lite.check_subscribed_name(name)
    if change.action.endswith("ADD"):
        if rules.is_exclusive and lite.WILDCARD in names:
            raise InvalidParameterError(
                f"consumer group {change.group} is exclusive: it takes no wildcard subscription"
            )
        if rules.follows_all and change.action == "PARTIAL_ADD" and set(names) - {lite.WILDCARD}:
            raise InvalidParameterError(
                f"consumer group {change.group} gets all lite topics ({lite.ALWAYS_WILDCARD}): it "
                "takes no single subscriptions"
            )
    return names


def _difference(
    rows: RowReader,
    change: SubscriptionChange,
    names: list[str],
    known: Mapping[str, Subscription],
    now_ms: int,
) -> tuple[list[str], list[str]]:
    """Return the names to add and to remove. `known` is needed for the COMPLETE actions."""
    match change.action:
        case "PARTIAL_ADD":
            return names, []
        case "PARTIAL_REMOVE":
            return [], names
        case "COMPLETE_REMOVE":
            return [], list(known)
    listed = set(names)
    # The client may have taken an evicted name back in entries that a forced switch has lost.
    settled = {
        name
        for name, each in known.items()
        if not (each.is_evicted and may_be_outdated(rows, each.since_ms))
    }
    return [name for name in names if name not in settled], [
        name
        for name, each in known.items()
        if name not in listed
        and (
            each.is_evicted
            or now_ms - each.since_ms > RENEWAL_RACE_MS
            or may_be_outdated(rows, each.since_ms)
        )
    ]


def admit_consumer(
    context: BrokerContext, topic_name: str, group: str, client_id: str
) -> tuple[TopicConfig, GroupRules]:
    """Check any request of a lite consumer. Return the parent topic and the group's rules.

    Raises:
        DLedgerError: The client may not consume these lite topics.
    """
    topic = readable_topic(context, topic_name, QUEUE_ID)
    if not topic.is_lite:
        raise InvalidParameterError(str(not_a_parent(topic.name)))
    if not 0 < len(client_id) <= CLIENT_ID_LENGTH_MAX:
        raise InvalidParameterError(f"a client id must have 1 to {CLIENT_ID_LENGTH_MAX} characters")
    rules = group_rules(context.store.group(group))
    if rules.parent not in ("", topic.name):
        raise InvalidParameterError(
            f"consumer group {group} is bound to another topic than {topic.name}: see its "
            f"attribute {BIND_TOPIC}"
        )
    return topic, rules
