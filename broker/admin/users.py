"""Users and rules: AUTHENTICATE, and 3001 to 3010, by which RocketMQ's tools manage them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final

from broker.access.authorizer import asker_of
from broker.access.permissions import CREATE, DELETE, GET, UPDATE, checks, of_user, on_user
from broker.access.users import (
    USERS_MAX,
    Secret,
    User,
    read_rules,
    read_users,
    rules_row,
    user_row,
)
from broker.context import BrokerContext
from broker.forwarding import language_of
from broker.handler_registry import Place, answers
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.users import ChangeAccess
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
    RequestError,
)
from dledger.remoting.bodies.access import (
    SUBJECT,
    UserInfo,
    acl_of,
    decode_acl,
    decode_user,
    encode_access,
)
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

GRACE_MAX_MS: Final = 30 * 86_400_000
OLD_MAX: Final = 4  # secrets that count beside the newest
LEVEL_WAIT_S: Final = 5.0
_LOOK_S: Final = 0.05
_SUPER, _NORMAL, _ENABLED, _DISABLED = "Super", "Normal", "enable", "disable"


class UserNotFoundError(NotFoundError):
    """There is no such user."""

    response_code = ResponseCode.USER_NOT_EXIST


class AccessProcessor:
    """Shows and changes users and what they may do."""

    def __init__(self, context: BrokerContext) -> None:
        """Takes what it needs."""
        self._context = context
        self._guard = context.guard
        self._turn = asyncio.Lock()  # a change is made from what the one before has left

    @answers(
        Code.AUTHENTICATE,
        at=Place.HERE,
        needs=[checks("nothing: this is the login")],
    )
    def log_in(self, connection: Connection, command: Command) -> None:
        """30080: a connection becomes a user's; where nobody is asked, the answer is empty.

        Raises:
            UnknownUserError: There is no such user, or the secret is another one.
        """
        fields = {} if self._guard is None else self._guard.log_in(connection, command)
        connection.reply(command, 0, fields)

    # --- users --------------------------------------------------------------------------------

    @answers(Code.AUTH_CREATE_USER, at=Place.LEADER, needs=[on_user(CREATE)])
    async def create_user(self, connection: Connection, command: Command) -> None:
        """3001: makes a user; one who is there already as he is asked for is fine.

        Raises:
            InvalidParameterError: A value breaks a rule, or there is another one of that name.
        """
        asked, name = decode_user(bytes(command.body)), _user_name(command)
        async with self._turn:
            await self._context.raft.read_barrier()  # it may be there already, and nothing to do
            users = read_users(self._context.store.rows)
            if name in users and self._is_as_asked(name, users[name], asked):
                await self._context.raft.apply_barrier()
                connection.reply(command)
                return
            if name in users or self._is_own(name):
                raise InvalidParameterError(f"there is a user {name} already")
            if len(users) >= USERS_MAX:
                raise FlowControlError(f"the limit of {USERS_MAX} users is reached")
            secrets = (self._sealed(name, asked.secret or ""),)
            user = User(secrets, _is_super(asked, False), _is_enabled(asked, True))
            self._require_held(command, (), is_super=user.is_super)
            await self._put([user_row(name, user)])
            self._note(command, f"created user {name}{' (super)' * user.is_super}")
        await self._context.raft.apply_barrier()
        connection.reply(command)

    @answers(
        Code.AUTH_UPDATE_USER,
        at=Place.LEADER,
        needs=[on_user(UPDATE), checks("every right that the user has")],
    )
    async def update_user(self, connection: Connection, command: Command) -> None:
        """3002: changes what is given. `graceMs`: for how long the secret of before still counts.

        Raises:
            UserNotFoundError: There is no such user.
            InvalidParameterError: A value breaks a rule.
        """
        asked, name = decode_user(bytes(command.body)), _user_name(command)
        async with self._turn:
            user = self._user(name)
            secrets = user.secrets
            if asked.secret:
                newest = self._sealed(name, asked.secret)
                secrets = (newest, *self._outgoing(name, user, asked.secret, command))
            changed = User(
                secrets, _is_super(asked, user.is_super), _is_enabled(asked, user.is_enabled)
            )
            # Whoever sets a secret can act as that user.
            held = read_rules(self._context.store.rows).get(name, ())
            self._require_held(command, held, is_super=user.is_super or changed.is_super)
            await self._put([user_row(name, changed)])
            self._note(command, f"changed user {name}: {_differences(user, changed)}")
        await self._context.raft.apply_barrier()
        connection.reply(command)

    @answers(Code.AUTH_DELETE_USER, at=Place.LEADER, needs=[on_user(DELETE)])
    async def delete_user(self, connection: Connection, command: Command) -> None:
        """3003: removes a user and his rules.

        Raises:
            UserNotFoundError: There is no such user.
        """
        name = _user_name(command)
        async with self._turn:
            await self._context.raft.read_barrier()  # as in `create_user`
            try:
                user = self._user(name)
            except UserNotFoundError:
                if not _may_be_done(command):
                    raise
            else:
                self._require_held(command, (), is_super=user.is_super)
                await self._put([user_row(name, None), rules_row(name, ())])
                self._note(command, f"deleted user {name}")
        await self._context.raft.apply_barrier()
        connection.reply(command)

    @answers(
        Code.AUTH_GET_USER, at=Place.LEADER, needs=[checks("Get on the user, except for oneself")]
    )
    def get_user(self, connection: Connection, command: Command) -> None:
        """3004: one user; nothing if there is none of that name."""
        name = _user_name(command)
        self._require_sight(command, name)
        user = read_users(self._context.store.rows).get(name)
        body = b"" if user is None else encode_access(_to_user(name, user))
        connection.reply(command, body=body)

    @answers(
        Code.AUTH_LIST_USER,
        at=Place.LEADER,
        needs=[checks("any user; lists the users that the user may see")],
    )
    def list_users(self, connection: Connection, command: Command) -> None:
        """3005: users whose name contains `filter`."""
        wanted = command.ext.get("filter", "")
        users = read_users(self._context.store.rows)
        found = [
            _to_user(name, user)
            for name, user in sorted(users.items())
            if wanted in name and self._may_see(command, name)
        ]
        connection.reply(command, body=encode_access(found))

    # --- rules --------------------------------------------------------------------------------

    @answers(
        Code.AUTH_CREATE_ACL,
        Code.AUTH_UPDATE_ACL,
        at=Place.LEADER,
        needs=[checks("Update on the user, and every right that is granted", changes=True)],
    )
    async def put_rules(self, connection: Connection, command: Command) -> None:
        """3006, 3007: adds rules to a user's; those on the same resource are replaced.

        Raises:
            UserNotFoundError: There is no such user.
            InvalidParameterError: A rule means nothing.
        """
        asked = decode_acl(bytes(command.body))
        name = _subject(command.ext.get("subject") or asked.subject or "")
        new = [
            make_rule(
                entry.resource,
                entry.actions,
                entry.sources or (),
                allow=(entry.decision or "Allow").strip().lower() != "deny",
            )
            for policy in asked.policies or ()
            for entry in policy.entries or ()
        ]
        if not new:
            raise InvalidParameterError("there is no rule in the request")
        self._context.require(command, of_user(name, UPDATE))
        async with self._turn:
            self._user(name)
            resources = {rule.resource for rule in new}
            held = read_rules(self._context.store.rows).get(name, ())
            rules = [*(rule for rule in held if rule.resource not in resources), *new]
            if len(rules) > RULES_MAX:
                raise FlowControlError(f"a user can have at most {RULES_MAX} rules")
            self._require_held(command, gains(held, rules))
            await self._put([rules_row(name, rules)])
            self._note(command, f"granted {name}: {'; '.join(map(str, new))}")
        await self._context.raft.apply_barrier()
        connection.reply(command)

    @answers(
        Code.AUTH_DELETE_ACL,
        at=Place.LEADER,
        needs=[checks("Update on the user, and every right that is granted", changes=True)],
    )
    async def delete_rules(self, connection: Connection, command: Command) -> None:
        """3008: removes a user's rules on one resource, or all.

        Raises:
            NotFoundError: There is none.
        """
        name = _subject(command.ext.get("subject", ""))
        resource = command.ext.get("resource", "").strip()
        self._context.require(command, of_user(name, UPDATE))
        async with self._turn:
            await self._context.raft.read_barrier()  # as in `create_user`
            held = read_rules(self._context.store.rows).get(name, ())
            kept = [rule for rule in held if resource and rule.resource != resource]
            if len(kept) < len(held):
                self._require_held(command, gains(held, kept))
                await self._put([rules_row(name, kept)])
                gone = (str(rule) for rule in held if rule not in kept)
                self._note(command, f"took from {name}: {'; '.join(gone)}")
            elif not _may_be_done(command):
                raise NotFoundError(f"user {name} has no rule on {resource or 'anything'}")
        await self._context.raft.apply_barrier()
        connection.reply(command)

    @answers(
        Code.AUTH_GET_ACL, at=Place.LEADER, needs=[checks("Get on the user, except for oneself")]
    )
    def get_rules(self, connection: Connection, command: Command) -> None:
        """3009: the rules of a user; nothing if he has none."""
        name = _subject(command.ext.get("subject", ""))
        self._require_sight(command, name)
        rules = read_rules(self._context.store.rows).get(name, ())
        connection.reply(
            command, body=encode_access(acl_of(name, map(_fields, rules))) if rules else b""
        )

    @answers(
        Code.AUTH_LIST_ACL,
        at=Place.LEADER,
        needs=[checks("any user; lists the users that the user may see")],
    )
    def list_rules(self, connection: Connection, command: Command) -> None:
        """3010: the rules of users and on resources that contain the filters."""
        subject = command.ext.get("subjectFilter", "").removeprefix(SUBJECT)
        resource = command.ext.get("resourceFilter", "")
        found = []
        for name, rules in sorted(read_rules(self._context.store.rows).items()):
            kept = [rule for rule in rules if resource in rule.resource]
            if kept and subject in name and self._may_see(command, name):
                found.append(acl_of(name, map(_fields, kept)))
        connection.reply(command, body=encode_access(found))

    # --- inside -------------------------------------------------------------------------------

    def _require_held(
        self, command: Command, granted: Iterable[Rule], *, is_super: bool = False
    ) -> None:
        if self._guard is not None:
            self._guard.require_held(command, granted, is_super=is_super)

    def _require_sight(self, command: Command, name: str) -> None:
        if asker_of(command)[0] != name:
            self._context.require(command, of_user(name, GET))

    def _may_see(self, command: Command, name: str) -> bool:
        return asker_of(command)[0] == name or self._context.may(command, of_user(name, GET))

    def _note(self, command: Command, what: str) -> None:
        if self._guard is not None:
            self._guard.audit.changed(*asker_of(command), what)

    def _is_as_asked(self, name: str, user: User, asked: UserInfo) -> bool:
        wanted = _is_super(asked, False), _is_enabled(asked, True)
        return (
            self._guard is not None
            and (user.is_super, user.is_enabled) == wanted
            and self._guard.is_sealed(name, asked.secret or "", user.secrets[0].sealed)
        )

    def _user(self, name: str) -> User:
        if self._is_own(name):
            raise PermissionDeniedError(
                f"{name} is the cluster's own user: change the credentials file of its servers"
            )
        user = read_users(self._context.store.rows).get(name)
        if user is None:
            raise UserNotFoundError(f"there is no user {name}")
        return user

    def _is_own(self, name: str) -> bool:
        return self._guard is not None and self._guard.is_own(name)

    def _sealed(self, name: str, secret: str) -> Secret:
        if self._guard is None:
            raise PermissionDeniedError(
                "this cluster has no users: set access.credentials in every broker.toml first "
                "(docs/security.md)"
            )
        try:
            check_name(name)
            check_secret(secret)
        except ConfigError as error:
            raise InvalidParameterError(str(error)) from error
        return Secret(self._guard.seal(name, secret))

    def _outgoing(self, name: str, user: User, secret: str, command: Command) -> Iterable[Secret]:
        """Returns the secrets of before that are to count for a while, the newest first.

        A change that is made again, since its outcome was unknown, must not end them.
        """
        text = command.ext.get("graceMs", "0")
        grace_ms = int(text) if text.isascii() and text.isdigit() else -1
        if not 0 <= grace_ms <= GRACE_MAX_MS:
            raise InvalidParameterError(f"graceMs must lie in 0..{GRACE_MAX_MS}")
        now_ms, guard = self._context.clock.wall_ms(), self._guard
        if not grace_ms or guard is None:
            return ()
        last, *others = user.secrets
        left = [Secret(last.sealed, now_ms + grace_ms)]
        left += [held for held in others if held.valid_until_ms > now_ms]
        return [held for held in left if not guard.is_sealed(name, secret, held.sealed)][:OLD_MAX]

    async def _put(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        await self._wait_for_level()
        await self._context.raft.submit(encode_entry(ChangeAccess(list(rows))))

    async def _wait_for_level(self) -> None:
        """Waits until all replicas understand what is to be written; a new group takes a moment."""
        context, wanted = self._context, Level.SECOND_RELEASE
        deadline = context.clock.monotonic() + LEVEL_WAIT_S
        while context.store.level < wanted:
            if context.clock.monotonic() >= deadline:
                older = [name for name, level in context.raft.levels.items() if level < wanted]
                raise RequestError(
                    "possible only when all replicas run this version: upgrade or start "
                    f"{', '.join(older) or 'the others'}"
                )
            await asyncio.sleep(_LOOK_S)


def _differences(before: User, after: User) -> str:
    """Returns what has changed of a user, for the audit log."""
    parts = {
        "another secret": before.secrets != after.secrets,
        "super" if after.is_super else "no longer super": before.is_super != after.is_super,
        "enabled" if after.is_enabled else "disabled": before.is_enabled != after.is_enabled,
    }
    return ", ".join(part for part, is_so in parts.items() if is_so) or "nothing"


def _may_be_done(command: Command) -> bool:
    """Whether there may be nothing to remove because the same request has come before.

    RocketMQ's tools tell each replica of a cluster, as if each had users of its own.
    """
    return language_of(command) != LANGUAGE


def _user_name(command: Command) -> str:
    name = command.ext.get("username", "").strip()
    if not name:
        raise InvalidParameterError("username is missing")
    return name


def _subject(text: str) -> str:
    name = text.strip()
    if not name.lower().startswith(SUBJECT.lower()) or len(name) == len(SUBJECT):
        raise InvalidParameterError(f"{text[:80]!r} is not a subject; write User:NAME")
    return name[len(SUBJECT) :]


def _is_super(asked: UserInfo, default: bool) -> bool:
    return _one_of(asked.type, _SUPER, _NORMAL, default)


def _is_enabled(asked: UserInfo, default: bool) -> bool:
    return _one_of(asked.status, _ENABLED, _DISABLED, default)


def _one_of(text: str | None, yes: str, no: str, default: bool) -> bool:
    if not text:
        return default
    if text.strip().lower() not in (yes.lower(), no.lower()):
        raise InvalidParameterError(f"{text[:40]!r} must be {yes} or {no}")
    return text.strip().lower() == yes.lower()


def _to_user(name: str, user: User) -> UserInfo:
    return UserInfo(
        name=name,
        type=_SUPER if user.is_super else _NORMAL,
        status=_ENABLED if user.is_enabled else _DISABLED,
    )


def _fields(rule: Rule) -> tuple[str, Sequence[str], Sequence[str], bool]:
    return rule.resource, rule.actions, rule.sources, rule.allow
