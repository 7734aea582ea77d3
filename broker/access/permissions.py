"""What a request touches, and the right that takes: declared beside its handler. Pure.

    @answers(Code.PULL_MESSAGE, at=Place.HERE, needs=[on_group(SUB), on_topic(SUB)])

From these declarations come the check of each request, the table in docs/security.md and the test
that walks through all of them (tests/integration/access/test_team_isolation.py). What a request
touches
without naming it, such as the message at an offset, its handler looks up and checks itself; the
declaration says so with `checks`. Where a name is missing, only a rule for all names allows it.

What requests touch that name it in their bodies. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from broker.names import HIDING_TOPICS
from dledger.access.policies import Action, Kind, Need
from dledger.codes import DEAD_LETTER_PREFIX, PROBE_GROUP, REPLAY_GROUP, RETRY_PREFIX
from dledger.codes import RequestCode as Code
from dledger.message.trace import TRACE_TOPIC
from dledger.remoting.bodies import decode_heartbeat, parse_lenient_json
from dledger.remoting.bodies.clients import decode_lock_batch
from dledger.remoting.bodies.config_tables import (
    decode_deleted_groups,
    decode_deleted_topics,
    decode_group_config,
    decode_group_configs,
    decode_topic_configs,
)
from dledger.remoting.bodies.pop import (
    decode_batch_ack,
    decode_query_assignment,
    decode_request_mode,
)
from dledger.remoting.commands import Command

PUB: Final = (Action.PUB,)
SUB: Final = (Action.SUB,)
SEE: Final = (Action.SUB, Action.GET)
USE: Final = (Action.PUB, Action.SUB, Action.GET)
GET: Final = (Action.GET,)
CREATE: Final = (Action.CREATE,)
MAKE: Final = (Action.CREATE, Action.UPDATE)
UPDATE: Final = (Action.UPDATE,)
DELETE: Final = (Action.DELETE,)
Actions = tuple[Action, ...]
SEE_ALL: Final = Need(Kind.CLUSTER, "*", GET)
# Tools read under these names, whoever uses them; nobody's messages are shared out by them.
_TOOLS: Final = frozenset({"TOOLS_CONSUMER", REPLAY_GROUP})
_READING: Final = frozenset(
    {
        Code.PULL_MESSAGE,
        Code.LITE_PULL_MESSAGE,
        Code.QUERY_CONSUMER_OFFSET,
        Code.UPDATE_CONSUMER_OFFSET,
    }
)
# The newer codes shorten the names of their fields.
_TOPIC_OF_SENDS: Final[dict[int, str]] = {Code.SEND_MESSAGE: "topic"}


class Touch(NamedTuple):
    """One thing that a request touches.

    Attributes:
        needs: Returns what its sender must be allowed.
        text: The same for people.
        changes: Whether this is administration, which the audit log tells of.
        servers_only: Whether only the cluster's own servers may ask.
    """

    needs: Callable[[Command], Iterable[Need]]
    text: str
    changes: bool = False
    servers_only: bool = False


def _nothing(_command: Command) -> Iterable[Need]:
    return ()


def on_topic(actions: Actions, field: str = "topic") -> Touch:
    """The topic that a field names."""
    return Touch(
        lambda command: [of_topic(command.ext.get(field, ""), actions)],
        f"{_names(actions)} on the topic",
        _change(actions),
    )


def published() -> Touch:
    """The topic that a message is sent to; everybody may send traces of his messages."""

    def needs(command: Command) -> Iterable[Need]:
        return needs_to_send(command.ext.get(_TOPIC_OF_SENDS.get(command.code, "b"), ""))

    return Touch(needs, f"{_names(PUB)} on the topic")


def on_group(actions: Actions, field: str = "consumerGroup", *, is_optional: bool = False) -> Touch:
    """The consumer group that a field names; an optional one may be missing.

    Every client may ask who leads, by a group in which nobody consumes. Who reads a topic with a
    tool needs no right to the tool's group.
    """

    def needs(command: Command) -> Iterable[Need]:
        name = command.ext.get(field, "")
        if name == PROBE_GROUP and actions == SEE:
            return ()
        if name in _TOOLS and command.code in _READING:
            return ()
        return [_named(Kind.GROUP, name, actions)] if name or not is_optional else ()

    text = f"{_names(actions)} on the group" + ", if one is named" * is_optional
    return Touch(needs, text, _change(actions))


def on_group_or_cluster(field: str) -> Touch:
    """The consumer group that a field names, or all of them if none is."""

    def needs(command: Command) -> Iterable[Need]:
        name = command.ext.get(field, "")
        return [Need(Kind.GROUP, name, SEE) if name else SEE_ALL]

    return Touch(needs, f"{_names(SEE)} on the group; without one {_names(GET)} on the cluster")


def on_cluster(actions: Actions) -> Touch:
    """The cluster as a whole."""
    need = [Need(Kind.CLUSTER, "*", actions)]
    return Touch(lambda _command: need, f"{_names(actions)} on the cluster", _change(actions))


def on_user(actions: Actions, field: str = "username") -> Touch:
    """The user that a field names, as `ann` or `User:ann`."""
    return Touch(
        lambda command: [of_user(command.ext.get(field, ""), actions)],
        f"{_names(actions)} on the user",
        _change(actions),
    )


def listed(needs: Callable[[bytes], Iterable[Need]], text: str, *, changes: bool = False) -> Touch:
    """What the body names."""
    return Touch(lambda command: needs(bytes(command.body)), text, changes)


def checks(text: str, *, changes: bool = False) -> Touch:
    """What only the handler can look up: it checks that itself."""
    return Touch(_nothing, text, changes)


ANYBODY: Final = Touch(_nothing, "any user")
SERVERS: Final = Touch(_nothing, "a server of the cluster", servers_only=True)


def needs_of(touches: Sequence[Touch], command: Command) -> list[Need]:
    """Returns all that a request needs.

    Raises:
        InvalidParameterError: Its fields cannot be read.
        MalformedBodyError: Its body is not what its code says.
    """
    return [need for touch in touches for need in touch.needs(command)]


def of_topic(name: str, actions: Actions) -> Need:
    """Returns what a topic's name needs.

    A group's own topics belong to the group. Those in which messages of all topics wait take the
    right to all.
    """
    for prefix in (RETRY_PREFIX, DEAD_LETTER_PREFIX):
        if name.startswith(prefix):
            return _named(Kind.GROUP, name[len(prefix) :], SUB if actions == PUB else actions)
    return _named(Kind.TOPIC, "" if name in HIDING_TOPICS else name, actions)


def of_user(name: str, actions: Actions) -> Need:
    """Returns what a user's name needs, with or without `User:` before it."""
    kind, colon, rest = name.strip().partition(":")
    is_subject = colon and kind.lower() == Kind.USER.lower()
    return _named(Kind.USER, rest if is_subject else name.strip(), actions)


def needs_to_send(name: str) -> Sequence[Need]:
    """Returns all that a send to a topic needs; each client sends traces of its own messages."""
    return () if name == TRACE_TOPIC else (of_topic(name, PUB),)


def needs_to_end(name: str, opener: str, user: str) -> Sequence[Need]:
    """Returns what a user needs to be asked about a transaction of a topic, and to end it.

    Whose it is not, he is shown the message: so he must be one who may read it.
    """
    needs = (of_topic(name, PUB), of_topic(name, SUB))
    return needs if opener and opener != user else needs[:1]


def name_of(code: int) -> str:
    """Returns a request code's name, for people."""
    try:
        return Code(code).name
    except ValueError:
        return str(code)


def _named(kind: Kind, name: str, actions: Actions) -> Need:
    return Need(kind, name or "*", actions)


def _change(actions: Actions) -> bool:
    return not {Action.CREATE, Action.UPDATE, Action.DELETE}.isdisjoint(actions)


def _names(actions: Actions) -> str:
    return " or ".join(actions)


def _consumers(body: bytes) -> Iterable[Need]:
    for consumer in decode_heartbeat(body).consumers:
        yield _member_of(consumer.group)
        for subscription in consumer.subscriptions:
            yield of_topic(subscription.topic, SUB)


def _subscription(body: bytes) -> Iterable[Need]:
    said = parse_lenient_json(body) if body else None
    fields = said if isinstance(said, dict) else {}
    wanted = fields.get("subscriptionData")
    topic = wanted.get("topic") if isinstance(wanted, dict) else None
    return [_member_of(str(fields.get("group") or "")), of_topic(str(topic or ""), SUB)]


def _acks(body: bytes) -> Iterable[Need]:
    for ack in decode_batch_ack(body).acks:
        yield _member_of(ack.group)
        yield of_topic(ack.topic, SUB)


def _assignment(body: bytes) -> Iterable[Need]:
    asked = decode_query_assignment(body)
    return [_member_of(asked.group), of_topic(asked.topic, SUB)]


def _mode(body: bytes) -> Iterable[Need]:
    asked = decode_request_mode(body)
    return [Need(Kind.GROUP, asked.group, MAKE), of_topic(asked.topic, USE)]


def _member_of(group: str) -> Need:
    return Need(Kind.GROUP, group, SUB)


_MEMBERSHIP = "Sub on the groups and their topics"

CONSUMERS_IN_BODY = listed(_consumers, _MEMBERSHIP)
SUBSCRIPTION_IN_BODY = listed(_subscription, _MEMBERSHIP)
ACKS_IN_BODY = listed(_acks, _MEMBERSHIP)
ASSIGNMENT_IN_BODY = listed(_assignment, _MEMBERSHIP)
LOCKS_IN_BODY = listed(
    lambda body: [_member_of(decode_lock_batch(body).consumer_group)], "Sub on the group"
)
MODE_IN_BODY = listed(
    _mode, "Create or Update on the group, Pub or Sub or Get on the topic", changes=True
)
GROUP_IN_BODY = listed(
    lambda body: [Need(Kind.GROUP, decode_group_config(body).name, MAKE)],
    "Create or Update on the group",
    changes=True,
)
GROUPS_IN_BODY = listed(
    lambda body: [Need(Kind.GROUP, group.name, MAKE) for group in decode_group_configs(body)],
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
    lambda body: [Need(Kind.GROUP, name, DELETE) for name in decode_deleted_groups(body)[0]],
    "Delete on the groups",
    changes=True,
)
