"""Authentication and authorization of gRPC calls, used only if the cluster has users.

5.x clients sign each call:

    authorization: MQv2-HMAC-SHA1 Credential=<access key>[/…], SignedHeaders=…, Signature=<hex>
    x-mq-date-time: <the signed text>

Each handler declares its required permissions in its `rpc` decorator. Most calls become remoting
requests, which the dispatcher authorizes. The other calls are authorized here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

from broker.access.authorizer import Authorizer
from broker.access.permissions import SUB, USE, of_topic
from broker.grpc.client_adapters import GrpcClient
from dledger.access.policies import Kind, RequiredPermission
from dledger.codes import RequestCode
from dledger.grpc.calls import Call
from dledger.remoting.server import Connection

_AUTHORIZATION: Final = "authorization"
_DATE: Final = "x-mq-date-time"
_SIGNED: Final = "signed"


class _Signature(NamedTuple):
    """The credentials in a call's metadata."""

    name: str
    date: str
    signature: str


def user_of(metadata: Mapping[str, str]) -> str:
    """Return the unverified user name of a call, or "" if the call is unsigned."""
    return _parse(metadata).name


class CallAuthorizer:
    """Adapter that applies the broker's `Authorizer` to gRPC calls."""

    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer

    def admit(self, client: GrpcClient, call: Call) -> None:
        """Authenticate a call by its signature.

        An unsigned Heartbeat without a client id is a connectivity probe and is allowed.

        Raises:
            UnknownUserError: The signature is missing or invalid.
        """
        connection = cast("Connection", client)
        signed = _parse(call.metadata)
        if not signed.name:
            self._authorizer.forget(connection)
            if client.client_id or call.method != "Heartbeat":
                self._authorizer.check_needs(connection, call.method, ())
        elif client.context.get(_SIGNED) != signed or not self._authorizer.is_logged_in(connection):
            client.context.pop(_SIGNED, None)
            self._authorizer.verify_signed_date(connection, *signed)
            client.context[_SIGNED] = signed

    def check(self, client: GrpcClient, action: str, *required: RequiredPermission) -> None:
        """Check that the client's user has the required permissions.

        Raises:
            PermissionDeniedError: A permission is missing.
        """
        self._authorizer.check_needs(cast("Connection", client), action, required)


def subscribes(topic: str) -> RequiredPermission:
    """Return the permission required to consume from a topic."""
    return of_topic(topic, SUB)


def join_permission(group: str) -> RequiredPermission:
    """Return the permission required to join a consumer group."""
    return RequiredPermission(Kind.GROUP, group, SUB)


class CallRequirement(NamedTuple):
    """A declaration of the permissions that a call requires.

    Attributes:
        requires: Returns the required permissions for a decoded request.
        text: Description for the documentation.
    """

    requires: Callable[[Any], Iterable[RequiredPermission]]
    text: str


def as_request(code: RequestCode) -> CallRequirement:
    """Declare that a gRPC call needs the same permissions as the remoting request `code`."""
    return CallRequirement(lambda _request: (), f"as {code.name}")


def _group(request: Any) -> Iterable[RequiredPermission]:
    return [join_permission(request.group.name)] if request.group.name else ()


GROUP_IF_NAMED: Final = CallRequirement(_group, "Sub on the group, if one is named")
MEMBERSHIP: Final = CallRequirement(
    lambda request: [join_permission(request.group.name), subscribes(request.topic.name)],
    "Sub on the group; Sub on the topic",
)
TOPIC_IN_USE: Final = CallRequirement(
    lambda request: [of_topic(request.topic.name, USE)], "Pub or Sub or Get on the topic"
)
ANY_USER: Final = CallRequirement(lambda _request: (), "any user")


def _parse(metadata: Mapping[str, str]) -> _Signature:
    name, signature = _split(metadata.get(_AUTHORIZATION, ""))
    return _Signature(name, metadata.get(_DATE, ""), signature)


@lru_cache(maxsize=1024)  # calls made in the same second have the same header
def _split(authorization: str) -> tuple[str, str]:
    """Return the user name and signature from an authorization header."""
    _, _, words = authorization.partition(" ")
    fields = dict(word.strip().partition("=")[::2] for word in words.split(","))
    return fields.get("Credential", "").partition("/")[0], fields.get("Signature", "")
