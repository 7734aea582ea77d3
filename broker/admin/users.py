"""Handlers for AUTHENTICATE and for RocketMQ's user and ACL requests (AUTH_*)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from broker.access.authorizer import Authorizer, principal_of
from broker.access.permissions import CREATE, DELETE, GET, SERVERS, UPDATE, checks, of_user, on_user
from broker.access.users import (
    USERS_MAX,
    Secret,
    User,
    read_rules,
    read_users,
    rules_row,
    user_row,
)
from broker.catalog.access import AccessRows, Edit
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from dledger.access.credentials import check_name, check_secret
from dledger.access.policies import RULES_MAX, Rule, gains, make_rule
from dledger.codes import LANGUAGE, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import (
    ConfigError,
    FlowControlError,
    InvalidParameterError,
    NotFoundError,
    PermissionDeniedError,
)
from dledger.remoting.bodies.access import (
    SUBJECT,
    UserInfo,
    acl_of,
    decode_acl,
    decode_user,
    encode_access,
)
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

GRACE_MAX_MS: Final = 30 * 86_400_000
OLD_MAX: Final = 4  # replaced secrets that may still be valid
_SUPER, _NORMAL, _ENABLED, _DISABLED = "Super", "Normal", "enable", "disable"


class UserNotFoundError(NotFoundError):
    """The user does not exist."""

    response_code = ResponseCode.USER_NOT_EXIST


class AccessHandlers:
    """Handlers that log users in and manage users and their ACL rules."""

    def __init__(self, context: BrokerContext, access: AccessRows) -> None:
        self._context = context
        self._authorizer = context.authorizer
        self._access = access

    @handles(
        Code.AUTHENTICATE,
        at=HandledBy.HERE,
        requires=[checks("nothing: this is the login")],
    )
    def log_in(self, connection: Connection, command: Command) -> None:
        """Log a connection in. Without access control, the response is empty.

        Raises:
            UnknownUserError: The user does not exist, or the secret is wrong.
        """
        fields = {} if self._authorizer is None else self._authorizer.log_in(connection, command)
        connection.reply(command, 0, fields)

    # --- users --------------------------------------------------------------------------------

    @handles(Code.AUTH_CREATE_USER, at=HandledBy.LEADER, requires=[on_user(CREATE)])
    async def create_user(self, connection: Connection, command: Command) -> None:
        """Create a user. Succeed without a change if an identical user exists.

        Raises:
            InvalidParameterError: A value is invalid, or a different user has the same name.
        """
        requested, name = decode_user(bytes(command.body)), _user_name(command)

        def build() -> Edit:
            users = read_users(self._context.store.rows)
            if name in users and self._is_as_requested(name, users[name], requested):
                return Edit()
            if name in users or self._is_own(name):
                raise InvalidParameterError(f"user {name} already exists")
            if len(users) >= USERS_MAX:
                raise FlowControlError(
                    f"the limit of {USERS_MAX} users is reached: delete an unused user first"
                )
            secrets = (self._sealed(name, requested.secret or ""),)
            user = User(secrets, _is_super(requested, False), _is_enabled(requested, True))
            self._require_grantable(command, (), is_super=user.is_super)
            record = f"created user {name}{' (super)' * user.is_super}"
            return Edit([user_row(name, user)], [record])

        await self._change(command, build, name)
        connection.reply(command)

    @handles(
        Code.AUTH_UPDATE_USER,
        at=HandledBy.LEADER,
        requires=[on_user(UPDATE), checks("every permission that the user has")],
    )
    async def update_user(self, connection: Connection, command: Command) -> None:
        """Update the given fields of a user. The old secret stays valid for `graceMs`.

        Raises:
            UserNotFoundError: The user does not exist.
            InvalidParameterError: A value is invalid.
        """
        requested, name = decode_user(bytes(command.body)), _user_name(command)

        def build() -> Edit:
            user = self._user(name)
            secrets = user.secrets
            if requested.secret:
                newest = self._sealed(name, requested.secret)
                if self._required_authorizer().is_sealed(name, requested.secret, secrets[0].sealed):
                    newest = secrets[0]  # a repeated request changes nothing
                secrets = (newest, *self._outgoing(name, user, requested.secret, command))
            changed = User(
                secrets,
                _is_super(requested, user.is_super),
                _is_enabled(requested, user.is_enabled),
            )
            # Setting a user's secret confers all of that user's permissions.
            held = read_rules(self._context.store.rows).get(name, ())
            self._require_grantable(command, held, is_super=user.is_super or changed.is_super)
            record = f"changed user {name}: {_differences(user, changed)}"
            return Edit([user_row(name, changed)], [record])

        await self._change(command, build, name)
        connection.reply(command)

    @handles(Code.AUTH_DELETE_USER, at=HandledBy.LEADER, requires=[on_user(DELETE)])
    async def delete_user(self, connection: Connection, command: Command) -> None:
        """Delete a user and the user's rules.

        Raises:
            UserNotFoundError: The user does not exist.
        """
        name = _user_name(command)

        def build() -> Edit:
            try:
                user = self._user(name)
            except UserNotFoundError:
                if self._may_be_done(command, name):
                    return Edit()
                raise
            self._require_grantable(command, (), is_super=user.is_super)
            return Edit([user_row(name, None), rules_row(name, ())], [f"deleted user {name}"], name)

        await self._change(command, build, name)
        connection.reply(command)

    @handles(
        Code.AUTH_GET_USER,
        at=HandledBy.LEADER,
        requires=[checks("Get on the user, except for oneself")],
    )
    def get_user(self, connection: Connection, command: Command) -> None:
        """Respond with one user, or with an empty body if the user does not exist."""
        name = _user_name(command)
        self._require_visible(command, name)
        user = read_users(self._context.store.rows).get(name)
        body = b"" if user is None else encode_access(_to_user(name, user))
        connection.reply(command, body=body)

    @handles(
        Code.AUTH_LIST_USER,
        at=HandledBy.LEADER,
        requires=[checks("any user; lists the users that the user may see")],
    )
    def list_users(self, connection: Connection, command: Command) -> None:
        """List the visible users whose names contain `filter`."""
        wanted = command.ext.get("filter", "")
        users = read_users(self._context.store.rows)
        found = [
            _to_user(name, user)
            for name, user in sorted(users.items())
            if wanted in name and self._may_see(command, name)
        ]
        connection.reply(command, body=encode_access(found))

    @handles(Code.IMPORT_USERS, at=HandledBy.LEADER, requires=[SERVERS])
    async def import_users(self, connection: Connection, command: Command) -> None:
        """Create the missing ones of another broker group's users, and respond with their names.

        A broker group that follows the catalog only updates its copy, once that has had a user.

        Raises:
            InvalidParameterError: The secrets were encrypted with another key.
        """
        offered = decode_body(command.body, list[tuple[str, User, tuple[Rule, ...]]])
        for name, user, _ in offered:
            self._check_secrets(name, user)
        created: list[str] = []

        def build() -> Edit:
            users = read_users(self._context.store.rows)
            new = [it for it in offered if it[0] not in users] if self._access.takes_copies else []
            if len(users) + len(new) > USERS_MAX:
                raise FlowControlError(f"the limit of {USERS_MAX} users would be exceeded")
            created[:] = [name for name, _, _ in new]
            rows = [user_row(name, user) for name, user, _ in new]
            rows += [rules_row(name, rules) for name, _, rules in new]
            return Edit(rows, [f"copied user {name} from another broker group" for name in created])

        await self._change(command, build)
        connection.reply(command, body=encode_body(created))

    # --- rules --------------------------------------------------------------------------------

    @handles(
        Code.AUTH_CREATE_ACL,
        Code.AUTH_UPDATE_ACL,
        at=HandledBy.LEADER,
        requires=[checks("Update on the user, and every permission granted", changes=True)],
    )
    async def put_rules(self, connection: Connection, command: Command) -> None:
        """Add rules to a user, replacing existing rules on the same resources.

        Raises:
            UserNotFoundError: The user does not exist.
            InvalidParameterError: A rule is invalid.
        """
        requested = decode_acl(bytes(command.body))
        name = _subject(command.ext.get("subject") or requested.subject or "")
        new = [
            make_rule(
                entry.resource,
                entry.actions,
                entry.sources or (),
                allow=(entry.decision or "Allow").strip().lower() != "deny",
            )
            for policy in requested.policies or ()
            for entry in policy.entries or ()
        ]
        if not new:
            raise InvalidParameterError("the request contains no ACL rule: expected at least one")
        self._context.require(command, of_user(name, UPDATE))

        def build() -> Edit:
            self._user(name)
            resources = {rule.resource for rule in new}
            held = read_rules(self._context.store.rows).get(name, ())
            rules = [*(rule for rule in held if rule.resource not in resources), *new]
            if len(rules) > RULES_MAX:
                raise FlowControlError(f"a user can have at most {RULES_MAX} rules")
            self._require_grantable(command, gains(held, rules))
            return Edit([rules_row(name, rules)], [f"granted {name}: {'; '.join(map(str, new))}"])

        await self._change(command, build, name)
        connection.reply(command)

    @handles(
        Code.AUTH_DELETE_ACL,
        at=HandledBy.LEADER,
        requires=[checks("Update on the user, and every permission granted", changes=True)],
    )
    async def delete_rules(self, connection: Connection, command: Command) -> None:
        """Delete a user's rules on one resource, or all of the user's rules.

        Raises:
            NotFoundError: No rule matches.
        """
        name = _subject(command.ext.get("subject", ""))
        resource = command.ext.get("resource", "").strip()
        deletion = f"{name} {resource}"
        self._context.require(command, of_user(name, UPDATE))

        def build() -> Edit:
            held = read_rules(self._context.store.rows).get(name, ())
            kept = [rule for rule in held if resource and rule.resource != resource]
            if len(kept) < len(held):
                self._require_grantable(command, gains(held, kept))
                gone = (str(rule) for rule in held if rule not in kept)
                record = f"took from {name}: {'; '.join(gone)}"
                return Edit([rules_row(name, kept)], [record], deletion)
            if not self._may_be_done(command, deletion):
                raise NotFoundError(f"user {name} has no rule on {resource or 'anything'}")
            return Edit()

        await self._change(command, build, name)
        connection.reply(command)

    @handles(
        Code.AUTH_GET_ACL,
        at=HandledBy.LEADER,
        requires=[checks("Get on the user, except for oneself")],
    )
    def get_rules(self, connection: Connection, command: Command) -> None:
        """Respond with a user's rules, or with an empty body if there are none."""
        name = _subject(command.ext.get("subject", ""))
        self._require_visible(command, name)
        rules = read_rules(self._context.store.rows).get(name, ())
        connection.reply(
            command, body=encode_access(acl_of(name, map(_fields, rules))) if rules else b""
        )

    @handles(
        Code.AUTH_LIST_ACL,
        at=HandledBy.LEADER,
        requires=[checks("any user; lists the users that the user may see")],
    )
    def list_rules(self, connection: Connection, command: Command) -> None:
        """List the visible rules that match `subjectFilter` and `resourceFilter`."""
        subject = command.ext.get("subjectFilter", "").removeprefix(SUBJECT)
        resource = command.ext.get("resourceFilter", "")
        found = []
        for name, rules in sorted(read_rules(self._context.store.rows).items()):
            kept = [rule for rule in rules if resource in rule.resource]
            if kept and subject in name and self._may_see(command, name):
                found.append(acl_of(name, map(_fields, kept)))
        connection.reply(command, body=encode_access(found))

    # --- internals ----------------------------------------------------------------------------

    def _require_grantable(
        self, command: Command, granted: Iterable[Rule], *, is_super: bool = False
    ) -> None:
        if self._authorizer is not None:
            self._authorizer.require_grantable(command, granted, is_super=is_super)

    def _require_visible(self, command: Command, name: str) -> None:
        if principal_of(command)[0] != name:
            self._context.require(command, of_user(name, GET))

    def _may_see(self, command: Command, name: str) -> bool:
        return principal_of(command)[0] == name or self._context.may(command, of_user(name, GET))

    def _is_as_requested(self, name: str, user: User, requested: UserInfo) -> bool:
        wanted = _is_super(requested, False), _is_enabled(requested, True)
        return (
            self._authorizer is not None
            and (user.is_super, user.is_enabled) == wanted
            and self._authorizer.is_sealed(name, requested.secret or "", user.secrets[0].sealed)
        )

    def _user(self, name: str) -> User:
        if self._is_own(name):
            raise PermissionDeniedError(
                f"{name} is the user that the cluster's servers use and cannot be "
                "changed by a request: edit the servers' credentials file"
            )
        user = read_users(self._context.store.rows).get(name)
        if user is None:
            raise UserNotFoundError(f"there is no user {name}")
        return user

    def _is_own(self, name: str) -> bool:
        return self._authorizer is not None and self._authorizer.is_own(name)

    def _required_authorizer(self) -> Authorizer:
        if self._authorizer is None:
            raise PermissionDeniedError(
                "access control is off, so this cluster has no users: set "
                "access.credentials in every broker.toml first (docs/security/users.md)"
            )
        return self._authorizer

    def _check_secrets(self, name: str, user: User) -> None:
        """Check that a user's secrets can be decrypted. Storing others would stop every replica."""
        authorizer = self._required_authorizer()
        if not user.secrets:
            raise InvalidParameterError(f"user {name[:80]} has no secret")
        try:
            check_name(name)
            for secret in user.secrets:
                authorizer.fingerprint(name, secret.sealed)
        except (ConfigError, ValueError) as error:
            raise InvalidParameterError(
                f"{error}; give all broker groups the same access.credentials"
            ) from error

    def _sealed(self, name: str, secret: str) -> Secret:
        authorizer = self._required_authorizer()
        try:
            check_name(name)
            check_secret(secret)
        except ConfigError as error:
            raise InvalidParameterError(str(error)) from error
        return Secret(authorizer.seal(name, secret))

    def _outgoing(self, name: str, user: User, secret: str, command: Command) -> Iterable[Secret]:
        """Return a user's previous secrets that stay valid for a grace period, newest first.

        If a client retries the same change of secret, the retry must not revoke these secrets.
        """
        text = command.ext.get("graceMs", "0")
        grace_ms = int(text) if text.isascii() and text.isdigit() else -1
        if not 0 <= grace_ms <= GRACE_MAX_MS:
            raise InvalidParameterError(
                f"invalid graceMs {text[:40]!r}: expected 0 to {GRACE_MAX_MS} ms"
            )
        now_ms, authorizer = self._context.clock.wall_ms(), self._authorizer
        if not grace_ms or authorizer is None:
            return ()
        last, *others = user.secrets
        left = [Secret(last.sealed, now_ms + grace_ms)]
        left += [held for held in others if held.valid_until_ms > now_ms]
        return [held for held in left if not authorizer.is_sealed(name, secret, held.sealed)][
            :OLD_MAX
        ]

    def _may_be_done(self, command: Command, deletion: str) -> bool:
        """Return whether deleting a missing user or rule should count as success.

        RocketMQ's tools send the same delete to every replica, and dledger's to every broker group,
        so every request after the first finds nothing to delete.
        """
        return command.client_language != LANGUAGE or self._access.was_deleted(deletion)

    async def _change(self, command: Command, build: Callable[[], Edit], user: str = "") -> None:
        for record in await self._access.change(command, build, user):
            self._context.audit(command, record)


def _differences(before: User, after: User) -> str:
    """Describe the changes to a user, for the audit log."""
    parts = {
        "another secret": before.secrets != after.secrets,
        "super" if after.is_super else "no longer super": before.is_super != after.is_super,
        "enabled" if after.is_enabled else "disabled": before.is_enabled != after.is_enabled,
    }
    return ", ".join(part for part, is_so in parts.items() if is_so)


def _user_name(command: Command) -> str:
    name = command.ext.get("username", "").strip()
    if not name:
        raise InvalidParameterError("username is missing: the request must name a user")
    return name


def _subject(text: str) -> str:
    name = text.strip()
    if not name.lower().startswith(SUBJECT.lower()) or len(name) == len(SUBJECT):
        raise InvalidParameterError(f"invalid ACL subject {text[:80]!r}: expected User:NAME")
    return name[len(SUBJECT) :]


def _is_super(requested: UserInfo, default: bool) -> bool:
    return _one_of(requested.type, _SUPER, _NORMAL, default)


def _is_enabled(requested: UserInfo, default: bool) -> bool:
    return _one_of(requested.status, _ENABLED, _DISABLED, default)


def _one_of(text: str | None, yes: str, no: str, default: bool) -> bool:
    if not text:
        return default
    if text.strip().lower() not in (yes.lower(), no.lower()):
        raise InvalidParameterError(
            f"invalid user type or status {text[:40]!r}: expected {yes} or {no}"
        )
    return text.strip().lower() == yes.lower()


def _to_user(name: str, user: User) -> UserInfo:
    return UserInfo(
        name=name,
        type=_SUPER if user.is_super else _NORMAL,
        status=_ENABLED if user.is_enabled else _DISABLED,
    )


def _fields(rule: Rule) -> tuple[str, Sequence[str], Sequence[str], bool]:
    return rule.resource, rule.actions, rule.sources, rule.allow
