"""Management of users and their access rules, which are the same in all broker groups."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dledger.access.policies import Rule, make_rule
from dledger.arguments import checked_methods
from dledger.client.cluster.fan_out import fan_out
from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode as Code
from dledger.errors import NotFoundError
from dledger.remoting.bodies.access import (
    SUBJECT,
    UserInfo,
    acl_of,
    decode_acls,
    decode_users,
    encode_access,
)
from dledger.remoting.commands import Ext


@dataclass(frozen=True, kw_only=True)
class UserRule:
    """A rule that allows or denies actions on one resource.

    Attributes:
        resource: `Topic:name`, `Group:name`, `Cluster:*` or `*`. A trailing `*` matches any suffix.
        actions: Any of Pub, Sub, Create, Update, Delete, Get, List and All.
        sources: Client addresses and networks to which the rule applies. Empty means all.
        allow: True to allow the actions, False to deny them.
    """

    resource: str
    actions: tuple[str, ...]
    sources: tuple[str, ...] = ()
    allow: bool = True


@dataclass(frozen=True, kw_only=True)
class UserDescription:
    """A user with its access rules.

    Attributes:
        name: The user's name.
        is_super: Whether the user has every permission.
        is_enabled: Whether the user may connect and send requests.
        rules: The user's access rules.
        missing: Broker groups in which the user is absent or differs from this description.
    """

    name: str
    is_super: bool
    is_enabled: bool
    rules: tuple[UserRule, ...] = ()
    missing: tuple[str, ...] = ()


def checked_rule(rule: UserRule) -> Rule:
    """Validate a rule and convert it to the brokers' representation.

    Raises:
        InvalidParameterError: The resource, an action or a source is invalid.
    """
    return make_rule(rule.resource, rule.actions, rule.sources, allow=rule.allow)


def merged_rules(held: Sequence[UserRule], added: Sequence[UserRule]) -> Sequence[UserRule]:
    """Merge the rules in `added` with those in `held` for the same resources; return the result.

    Raises:
        InvalidParameterError: A rule is invalid.
    """
    made = [checked_rule(rule) for rule in added]
    resources = {rule.resource for rule in made}
    known = [checked_rule(rule) for rule in held if rule.resource in resources]
    actions: dict[tuple[str, tuple[str, ...], bool], dict[str, None]] = {}
    for rule in (*known, *made):
        key = rule.resource, tuple(sorted(rule.sources)), rule.allow
        actions.setdefault(key, {}).update(dict.fromkeys(rule.actions))
    return [
        UserRule(resource=resource, actions=tuple(names), sources=sources, allow=allow)
        for (resource, sources, allow), names in actions.items()
    ]


@checked_methods
class Users:
    """Interface for managing users and their rules, from `AsyncAdmin.users`.

    Changes go to every broker group. Methods raise the same errors as `AsyncAdmin`.
    """

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    async def list(self) -> list[UserDescription]:
        """Return all users except the internal cluster user, sorted by name."""
        found = await fan_out(await self._session.broker_names(), self._of_group)
        described: dict[str, UserDescription] = {}
        for users in found.values():
            described = {**users, **described}
        return [
            UserDescription(
                name=name,
                is_super=user.is_super,
                is_enabled=user.is_enabled,
                rules=user.rules,
                missing=tuple(
                    sorted(group for group, users in found.items() if users.get(name) != user)
                ),
            )
            for name, user in sorted(described.items())
        ]

    async def create(self, name: str, secret: str, *, is_super: bool = False) -> None:
        """Create a user. The request contains the secret, so use TLS or a trusted network."""
        await self._put(Code.AUTH_CREATE_USER, name, secret=secret, is_super=is_super)

    async def update(
        self,
        name: str,
        *,
        secret: str | None = None,
        grace_ms: int = 0,
        is_super: bool | None = None,
        is_enabled: bool | None = None,
    ) -> None:
        """Change a user's settings. Arguments that are None stay unchanged.

        Args:
            name: The user's name.
            secret: The new secret.
            grace_ms: How long the previous secret remains valid.
            is_super: Whether the user has every permission.
            is_enabled: Whether the user may connect and send requests.
        """
        await self._put(
            Code.AUTH_UPDATE_USER,
            name,
            secret=secret,
            is_super=is_super,
            is_enabled=is_enabled,
            grace_ms=grace_ms,
        )

    async def delete(self, name: str) -> None:
        """Delete a user and its rules."""
        await self._change_on_leaders(Code.AUTH_DELETE_USER, {"username": name})

    async def grant(self, name: str, rules: Sequence[UserRule]) -> None:
        """Grant rules to a user, replacing existing rules for the same resources. See `add`."""
        fields, body = _acl(name, rules)
        await self._change_on_leaders(Code.AUTH_CREATE_ACL, fields, body)

    async def add(self, name: str, rules: Sequence[UserRule]) -> None:
        """Grant rules to a user, keeping existing rules for the same resources.

        Raises:
            NotFoundError: The user does not exist or is not visible to the caller. Nothing took
                effect.
        """

        async def add(group: str) -> None:
            user = (await self._of_group(group)).get(name)
            if user is None:
                raise NotFoundError(f"there is no user {name}, or you may not see it")
            # Merge per broker group: a new broker group may not have all the rules yet.
            fields, body = _acl(name, merged_rules(user.rules, rules))
            await self._session.call_leader(group, Code.AUTH_CREATE_ACL, fields, body)

        await self._session.change_groups(add)

    async def revoke(self, name: str, resource: str | None = None) -> None:
        """Remove a user's rules for one resource, or all rules if `resource` is None."""
        fields = {"subject": SUBJECT + name, "resource": resource}
        await self._change_on_leaders(Code.AUTH_DELETE_ACL, fields)

    async def _put(
        self,
        code: Code,
        name: str,
        *,
        secret: str | None,
        is_super: bool | None,
        is_enabled: bool | None = None,
        grace_ms: int = 0,
    ) -> None:
        user = UserInfo(
            name=name,
            secret=secret,
            type=None if is_super is None else "Super" if is_super else "Normal",
            status=None if is_enabled is None else "enable" if is_enabled else "disable",
        )
        fields = {"username": name, "graceMs": grace_ms or None}
        await self._change_on_leaders(code, fields, encode_access(user))

    async def _change_on_leaders(self, code: Code, ext: Ext, body: bytes = b"") -> None:
        async def change(group: str) -> None:
            await self._session.call_leader(group, code, ext, body)

        await self._session.change_groups(change)

    async def _of_group(self, group: str) -> dict[str, UserDescription]:
        users = await self._session.call_leader(group, Code.AUTH_LIST_USER)
        acls = await self._session.call_leader(group, Code.AUTH_LIST_ACL)
        rules = {
            (acl.subject or "").removeprefix(SUBJECT): tuple(
                UserRule(
                    resource=entry.resource,
                    actions=tuple(entry.actions),
                    sources=tuple(entry.sources or ()),
                    allow=(entry.decision or "Allow").lower() != "deny",
                )
                for policy in acl.policies or ()
                for entry in policy.entries or ()
            )
            for acl in decode_acls(acls.body)
        }
        return {
            user.name: UserDescription(
                name=user.name,
                is_super=user.type == "Super",
                is_enabled=user.status != "disable",
                rules=rules.get(user.name, ()),
            )
            for user in decode_users(users.body)
            if user.name
        }


def _acl(name: str, rules: Sequence[UserRule]) -> tuple[Ext, bytes]:
    """Return the header fields and the body of an AUTH_CREATE_ACL request."""
    fields = ((rule.resource, rule.actions, rule.sources, rule.allow) for rule in rules)
    return {"subject": SUBJECT + name}, encode_access(acl_of(name, fields))
