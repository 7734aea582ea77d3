"""Who makes a call, and whether he may: only where a cluster has users.

5.x clients sign each call:

    authorization: MQv2-HMAC-SHA1 Credential=<access key>[/…], SignedHeaders=…, Signature=<hex>
    x-mq-date-time: <what is signed>

What a call touches is declared beside its method, as with requests. Most calls become requests, and
are checked as these are; what the others name is checked here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

from broker.access.authorizer import Guard
from broker.access.permissions import SUB, USE, of_topic
from broker.grpc.clients import GrpcClient
from dledger.access.policies import Kind, Need
from dledger.codes import RequestCode
from dledger.grpc.calls import Call
from dledger.remoting.server import Connection

_AUTHORIZATION: Final = "authorization"
_DATE: Final = "x-mq-date-time"
_SIGNED: Final = "signed"


class _Signature(NamedTuple):
    """What a call says about its sender."""

    name: str
    date: str
    signature: str


def user_of(metadata: Mapping[str, str]) -> str:
    """Returns whose a call claims to be; empty if it does not say."""
    return _parse(metadata).name


class Access:
    """Asks a cluster's guard."""

    def __init__(self, guard: Guard) -> None:
        self._guard = guard

    def admit(self, client: GrpcClient, call: Call) -> None:
        """Lets a call pass whose sender is known.

        Clients that do not even say what they are only try whether there is a way here.

        Raises:
            UnknownUserError: Its signature is missing or wrong.
        """
        connection = cast("Connection", client)
        signed = _parse(call.metadata)
        if not signed.name:
            self._guard.forget(connection)
            if client.client_id or call.method != "Heartbeat":
                self._guard.check_needs(connection, call.method, ())
        elif client.context.get(_SIGNED) != signed or not self._guard.is_logged_in(connection):
            client.context.pop(_SIGNED, None)
            self._guard.recognise_date(connection, *signed)
            client.context[_SIGNED] = signed

    def check(self, client: GrpcClient, what: str, *needs: Need) -> None:
        """Lets something be done.

        Raises:
            PermissionDeniedError: The client's user may not.
        """
        self._guard.check_needs(cast("Connection", client), what, needs)


def subscribes(topic: str) -> Need:
    """Returns what receiving needs of a topic."""
    return of_topic(topic, SUB)


def joins(group: str) -> Need:
    """Returns what being a member of a group needs."""
    return Need(Kind.GROUP, group, SUB)


class CallTouch(NamedTuple):
    """One thing that a call touches.

    Attributes:
        needs: Returns from the decoded request what its user must be allowed.
        text: The same for people.
    """

    needs: Callable[[Any], Iterable[Need]]
    text: str


def as_request(code: RequestCode) -> CallTouch:
    """A call that becomes a request, and needs what that needs."""
    return CallTouch(lambda _request: (), f"as {code.name}")


def _group(request: Any) -> Iterable[Need]:
    return [joins(request.group.name)] if request.group.name else ()


GROUP_IF_NAMED: Final = CallTouch(_group, "Sub on the group, if one is named")
MEMBERSHIP: Final = CallTouch(
    lambda request: [joins(request.group.name), subscribes(request.topic.name)],
    "Sub on the group; Sub on the topic",
)
TOPIC_IN_USE: Final = CallTouch(
    lambda request: [of_topic(request.topic.name, USE)], "Pub or Sub or Get on the topic"
)
NOTHING: Final = CallTouch(lambda _request: (), "any user")


def _parse(metadata: Mapping[str, str]) -> _Signature:
    name, signature = _split(metadata.get(_AUTHORIZATION, ""))
    return _Signature(name, metadata.get(_DATE, ""), signature)


@lru_cache(maxsize=1024)  # calls of one second say the same
def _split(authorization: str) -> tuple[str, str]:
    """Returns name and signature."""
    _, _, words = authorization.partition(" ")
    fields = dict(word.strip().partition("=")[::2] for word in words.split(","))
    return fields.get("Credential", "").partition("/")[0], fields.get("Signature", "")
