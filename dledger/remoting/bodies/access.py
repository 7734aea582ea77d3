"""Bodies of the AUTH_* requests, which manage users and ACLs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec
from msgspec import Struct, field

from dledger.remoting.bodies.codec import decode_json

SUBJECT: Final = "User:"  # prefix of a user name in an ACL subject


class UserInfo(Struct, kw_only=True, omit_defaults=True):
    """A user. Brokers receive the secret but never return it."""

    name: str | None = field(name="username", default=None)
    secret: str | None = field(name="password", default=None)
    type: str | None = field(name="userType", default=None)
    status: str | None = field(name="userStatus", default=None)


class EntryInfo(Struct, kw_only=True):
    """Actions that are allowed or denied on one resource."""

    resource: str
    actions: list[str] = []
    sources: list[str] | None = field(name="sourceIps", default=None)
    decision: str | None = "Allow"


class PolicyInfo(Struct, kw_only=True):
    """ACL entries of one policy type: Custom, or Default, which RocketMQ evaluates last."""

    type: str | None = field(name="policyType", default=None)
    entries: list[EntryInfo] | None = None


class AclInfo(Struct, kw_only=True):
    """The rules of a subject, `User:name`."""

    subject: str | None = None
    policies: list[PolicyInfo] | None = None


def acl_of(name: str, rules: Iterable[tuple[str, Sequence[str], Sequence[str], bool]]) -> AclInfo:
    """Convert a user's rules, each (resource, actions, sources, allow), to their wire form."""
    entries = [
        EntryInfo(
            resource=resource,
            actions=list(actions),
            sources=list(sources),
            decision="Allow" if allow else "Deny",
        )
        for resource, actions, sources, allow in rules
    ]
    return AclInfo(subject=SUBJECT + name, policies=[PolicyInfo(type="Custom", entries=entries)])


def decode_user(data: bytes) -> UserInfo:
    """Decode a user."""
    return decode_json(data, UserInfo)


def decode_users(data: bytes) -> list[UserInfo]:
    """Decode the response body of AUTH_LIST_USER."""
    return decode_json(data, list[UserInfo]) if data else []


def decode_acl(data: bytes) -> AclInfo:
    """Decode the rules of one subject."""
    return decode_json(data, AclInfo)


def decode_acls(data: bytes) -> list[AclInfo]:
    """Decode the response body of AUTH_LIST_ACL."""
    return decode_json(data, list[AclInfo]) if data else []


def encode_access(item: UserInfo | AclInfo | Sequence[UserInfo] | Sequence[AclInfo]) -> bytes:
    """Encode a user, an ACL, or a list of either."""
    return msgspec.json.encode(item)
