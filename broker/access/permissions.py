"""Declarations of the permissions that requests require. No I/O.

Each handler lists its requirements:

    @handles(Code.PULL_MESSAGE, at=HandledBy.HERE, requires=[on_group(SUB), on_topic(SUB)])

The declarations drive the check of each request, docs/security/permissions.md and
tests/integration/access/test_team_isolation.py. If a request accesses a resource without naming it,
such as the message at an offset, the handler checks the permission itself and declares that with
`checks`. If a request omits a name, only a rule that covers all names allows it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from broker.access.plain_sends import is_plain_send
from broker.system_topics import CARRIER_TOPICS
from dledger.access.policies import Action, Kind, RequiredPermission
from dledger.codes import (
    DEAD_LETTER_PREFIX,
    GROUP_TOPIC_PREFIXES,
    PROBE_GROUP,
    REPLAY_GROUP,
)
from dledger.codes import RequestCode as Code
from dledger.message.trace import TRACE_TOPIC
from dledger.remoting.bodies.clients import decode_heartbeat, decode_lock_batch
from dledger.remoting.bodies.config_tables import (
    decode_deleted_groups,
    decode_deleted_topics,
    decode_group_config,
    decode_group_configs,
    decode_topic_configs,
)
from dledger.remoting.bodies.lite import decode_subscription_changes
from dledger.remoting.bodies.pop import (
    decode_batch_ack,
    decode_query_assignment,
    decode_request_mode,
)
from dledger.remoting.commands import Command
from dledger.remoting.lenient_json import parse_lenient_json

PUB: Final = (Action.PUB,)
SUB: Final = (Action.SUB,)
SEE: Final = (Action.SUB, Action.GET)
USE: Final = (Action.PUB, Action.SUB, Action.GET)
GET: Final = (Action.GET,)
CREATE: Final = (Action.CREATE,)
MAKE: Final = (Action.CREATE, Action.UPDATE)
PIN: Final = (*SUB, *MAKE)  # make a topic keep messages for a consumer group
UPDATE: Final = (Action.UPDATE,)
DELETE: Final = (Action.DELETE,)
Actions = tuple[Action, ...]
SEE_ALL: Final = RequiredPermission(Kind.CLUSTER, "*", GET)
ADMINISTER: Final = RequiredPermission(Kind.CLUSTER, "*", UPDATE)
_TRACING: Final = RequiredPermission(Kind.TOPIC, TRACE_TOPIC, PUB, is_implicit=True)
# Consumer groups that tools share between all users. No messages are load-balanced by them.
_TOOLS: Final = frozenset({"TOOLS_CONSUMER", REPLAY_GROUP})
_READING: Final = frozenset(
    {
        Code.PULL_MESSAGE,
        Code.LITE_PULL_MESSAGE,
        Code.QUERY_CONSUMER_OFFSET,
        Code.UPDATE_CONSUMER_OFFSET,
    }
)
# The newer send requests abbreviate the topic field to "b".
_TOPIC_OF_SENDS: Final[dict[int, str]] = {Code.SEND_MESSAGE: "topic"}


class Requirement(NamedTuple):
    """One permission requirement of a request.

    Attributes:
        requires: Returns the permissions that a given request requires.
        text: A description for the documentation.
        changes: Whether the request is an administrative change, which is audited.
        servers_only: Whether only the cluster's own servers may send the request.
    """

    requires: Callable[[Command], Iterable[RequiredPermission]]
    text: str
    changes: bool = False
    servers_only: bool = False


def _nothing(_command: Command) -> Iterable[RequiredPermission]:
    return ()


def on_topic(actions: Actions, field: str = "topic") -> Requirement:
    """Require one of `actions` on the topic named in a header field."""
    return Requirement(
        lambda command: [of_topic(command.ext.get(field, ""), actions)],
        f"{_names(actions)} on the topic",
        _change(actions),
    )


def published() -> Requirement:
    """Require Pub on the target topic of a send. See `needs_to_send` for plain messages."""

    def requires(command: Command) -> Iterable[RequiredPermission]:
        name = command.ext.get(_TOPIC_OF_SENDS.get(command.code, "b"), "")
        if name == TRACE_TOPIC and is_plain_send(command):
            return needs_to_send(name)
        return (of_topic(name, PUB),)

    return Requirement(requires, f"{_names(PUB)} on the topic")


def on_group(
    actions: Actions, field: str = "consumerGroup", *, is_optional: bool = False
) -> Requirement:
    """Require one of `actions` on the consumer group named in a header field.

    With `is_optional`, a request that names no consumer group requires nothing. Neither does the
    request by which clients find the leader. Reading as a consumer group of the admin tools is an
    implicit permission.
    """

    def requires(command: Command) -> Iterable[RequiredPermission]:
        name = command.ext.get(field, "")
        if name == PROBE_GROUP and command.code == Code.GET_CONSUMER_LIST_BY_GROUP:
            return ()
        if name in _TOOLS and command.code in _READING:
            if name == REPLAY_GROUP and command.ext.get("topic", "").startswith(DEAD_LETTER_PREFIX):
                return ()  # the rules for the dead letters' own consumer group decide
            return [RequiredPermission(Kind.GROUP, name, actions, is_implicit=True)]
        return [_named(Kind.GROUP, name, actions)] if name or not is_optional else ()

    text = f"{_names(actions)} on the group" + ", if one is named" * is_optional
    return Requirement(requires, text, _change(actions))


def on_group_or_cluster(field: str) -> Requirement:
    """Require permission to see the consumer group in `field`, or the cluster if there is none."""

    def requires(command: Command) -> Iterable[RequiredPermission]:
        name = command.ext.get(field, "")
        return [RequiredPermission(Kind.GROUP, name, SEE) if name else SEE_ALL]

    return Requirement(
        requires, f"{_names(SEE)} on the group; without one {_names(GET)} on the cluster"
    )


def on_cluster(actions: Actions) -> Requirement:
    """Require one of `actions` on the cluster."""
    need = [RequiredPermission(Kind.CLUSTER, "*", actions)]
    return Requirement(lambda _command: need, f"{_names(actions)} on the cluster", _change(actions))


def on_user(actions: Actions, field: str = "username") -> Requirement:
    """Require one of `actions` on the user named in a header field, as `ann` or `User:ann`."""
    return Requirement(
        lambda command: [of_user(command.ext.get(field, ""), actions)],
        f"{_names(actions)} on the user",
        _change(actions),
    )


def listed(
    requires: Callable[[bytes], Iterable[RequiredPermission]], text: str, *, changes: bool = False
) -> Requirement:
    """Require the permissions that `requires` derives from the request body."""
    return Requirement(lambda command: requires(bytes(command.body)), text, changes)


def checks(text: str, *, changes: bool = False) -> Requirement:
    """Declare a requirement that the handler checks itself."""
    return Requirement(_nothing, text, changes)


ANY_USER: Final = Requirement(_nothing, "any user")
SERVERS: Final = Requirement(_nothing, "a server of the cluster", servers_only=True)


def needs_of(requirements: Sequence[Requirement], command: Command) -> list[RequiredPermission]:
    """Return all permissions that a request requires.

    Raises:
        InvalidParameterError: The header fields cannot be decoded.
        MalformedBodyError: The body does not match the request code.
    """
    return [need for requirement in requirements for need in requirement.requires(command)]


def of_topic(name: str, actions: Actions) -> RequiredPermission:
    """Return the permission for `actions` on a topic.

    Retry and dead-letter topics require a permission on their consumer group. Topics that store
    messages of other topics require a permission on all topics.
    """
    for prefix in GROUP_TOPIC_PREFIXES:
        if name.startswith(prefix):
            return _named(Kind.GROUP, name[len(prefix) :], SUB if actions == PUB else actions)
    return _named(Kind.TOPIC, "" if name in CARRIER_TOPICS else name, actions)


def of_user(name: str, actions: Actions) -> RequiredPermission:
    """Return the permission for `actions` on a user, named with or without `User:`."""
    kind, colon, rest = name.strip().partition(":")
    is_subject = colon and kind.lower() == Kind.USER.lower()
    return _named(Kind.USER, rest if is_subject else name.strip(), actions)


def needs_to_send(name: str) -> Sequence[RequiredPermission]:
    """Return the permissions to send plain messages. For the trace topic, they are implicit."""
    return (_TRACING if name == TRACE_TOPIC else of_topic(name, PUB),)


def needs_to_end(name: str, opener: str, user: str) -> Sequence[RequiredPermission]:
    """Return the permissions that `user` needs to end a transaction on the topic `name`.

    `opener` is the user who sent the transactional message. Any other user also needs Sub on the
    topic, because the broker includes the message when it asks for the transaction's outcome.
    """
    required = (of_topic(name, PUB), of_topic(name, SUB))
    return required if opener and opener != user else required[:1]


def name_of(code: int) -> str:
    """Return the name of a request code, or its number if it is unknown."""
    try:
        return Code(code).name
    except ValueError:
        return str(code)


def _named(kind: Kind, name: str, actions: Actions) -> RequiredPermission:
    return RequiredPermission(kind, name or "*", actions)


def _change(actions: Actions) -> bool:
    return not {Action.CREATE, Action.UPDATE, Action.DELETE}.isdisjoint(actions)


def _names(actions: Actions) -> str:
    return " or ".join(actions)


def _consumers(body: bytes) -> Iterable[RequiredPermission]:
    for consumer in decode_heartbeat(body).consumers:
        yield _member_of(consumer.group)
        for subscription in consumer.subscriptions:
            yield of_topic(subscription.topic, SUB)


def _subscription(body: bytes) -> Iterable[RequiredPermission]:
    parsed = parse_lenient_json(body) if body else None
    fields = parsed if isinstance(parsed, dict) else {}
    wanted = fields.get("subscriptionData")
    topic = wanted.get("topic") if isinstance(wanted, dict) else None
    return [_member_of(str(fields.get("group") or "")), of_topic(str(topic or ""), SUB)]


def _acks(body: bytes) -> Iterable[RequiredPermission]:
    for ack in decode_batch_ack(body).acks:
        yield _member_of(ack.group)
        yield of_topic(ack.topic, SUB)


def _lite_subscriptions(body: bytes) -> Iterable[RequiredPermission]:
    for change in decode_subscription_changes(body):
        yield _member_of(change.group)
        yield of_topic(change.topic, SUB)


def _assignment(body: bytes) -> Iterable[RequiredPermission]:
    requested = decode_query_assignment(body)
    return [_member_of(requested.group), of_topic(requested.topic, SUB)]


def _mode(body: bytes) -> Iterable[RequiredPermission]:
    requested = decode_request_mode(body)
    return [RequiredPermission(Kind.GROUP, requested.group, MAKE), of_topic(requested.topic, USE)]


def _member_of(group: str) -> RequiredPermission:
    return RequiredPermission(Kind.GROUP, group, SUB)


_MEMBERSHIP = "Sub on the groups and their topics"

CONSUMERS_IN_BODY = listed(_consumers, _MEMBERSHIP)
SUBSCRIPTION_IN_BODY = listed(_subscription, _MEMBERSHIP)
ACKS_IN_BODY = listed(_acks, _MEMBERSHIP)
LITE_SUBSCRIPTIONS_IN_BODY = listed(_lite_subscriptions, _MEMBERSHIP)
ASSIGNMENT_IN_BODY = listed(_assignment, _MEMBERSHIP)
LOCKS_IN_BODY = listed(
    lambda body: [_member_of(decode_lock_batch(body).consumer_group)], "Sub on the group"
)
MODE_IN_BODY = listed(
    _mode, "Create or Update on the group, Pub or Sub or Get on the topic", changes=True
)
GROUP_IN_BODY = listed(
    lambda body: [RequiredPermission(Kind.GROUP, decode_group_config(body).name, MAKE)],
    "Create or Update on the group",
    changes=True,
)
GROUPS_IN_BODY = listed(
    lambda body: [
        RequiredPermission(Kind.GROUP, group.name, MAKE) for group in decode_group_configs(body)
    ],
    "Create or Update on the groups",
    changes=True,
)
TOPICS_IN_BODY = listed(
    lambda body: [of_topic(topic.name, MAKE) for topic in decode_topic_configs(body)],
    "Create or Update on the topics",
    changes=True,
)
DELETED_TOPICS_IN_BODY = listed(
    lambda body: [of_topic(name, DELETE) for name in decode_deleted_topics(body)],
    "Delete on the topics",
    changes=True,
)
DELETED_GROUPS_IN_BODY = listed(
    lambda body: [
        RequiredPermission(Kind.GROUP, name, DELETE) for name in decode_deleted_groups(body)[0]
    ],
    "Delete on the groups",
    changes=True,
)
