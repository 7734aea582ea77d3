"""The authorizer, which authenticates each request and checks its permissions.

A request is authenticated by its signature, as RocketMQ's clients send it, or by an earlier
AUTHENTICATE on its connection. Both are validated again for every request. A disabled user is
therefore locked out immediately, even on open connections, and a replaced secret stops working when
its grace period ends.

Each handler declares its required permissions (`broker.access.permissions`). If a handler accesses
a resource that the request does not name, it calls `require` itself. A forwarded request names its
original principal, and the leader checks it again.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from broker.access.permissions import (
    PUB,
    SUB,
    Requirement,
    name_of,
    needs_of,
    needs_to_end,
    needs_to_send,
    of_topic,
)
from broker.access.users import User, read_rules, read_users
from broker.config import AccessSection
from dledger.access.audit import (
    EXT_OPERATION,
    EXT_OPERATION_MESSAGE,
    Audit,
    Operation,
    refusal_text,
    shown_name,
)
from dledger.access.credentials import Credentials, read_credentials
from dledger.access.policies import Kind, RequiredPermission, Rule, covers, decide
from dledger.access.signing import (
    ACCESS_KEY,
    NONCE,
    SIGNATURE,
    is_signed,
    is_signed_date,
    verify_login,
)
from dledger.clock import Clock
from dledger.codes import EXT_FORWARDED, EXT_PRINCIPAL, EXT_PRINCIPAL_HOST
from dledger.codes import RequestCode as Code
from dledger.errors import ConfigError, FlowControlError, PermissionDeniedError
from dledger.remoting.commands import Command, Frame
from dledger.remoting.send_codec import signed_fields
from dledger.remoting.server import Connection
from store.state.feature_tables import RowReader

_LOGIN: Final = "login"
_MEMBER: Final = "member"
_DECISIONS_MAX: Final = 10_000
_EXPIRY_TOLERANCE_MS: Final = 60_000  # each broker group has timed a grace period itself
_NO_USER: Final = "no user is named; this cluster needs one"
_INTERVENTIONS: Final = frozenset({Code.SEND_MESSAGE_V2, Code.CONSUMER_SEND_MESSAGE_BACK})
_SERVERS_ONLY: Final = "only the cluster's own servers ask this"


class UnknownUserError(PermissionDeniedError):
    """The request could not be authenticated."""


@dataclass(eq=False, slots=True)
class CachedUser:
    """A user's cached secrets, rules and authorization decisions.

    Attributes:
        name: The user's name.
        secrets: The secrets, each with its expiry time in ms (0: never).
        is_super: Whether the user has every permission.
        rules: The rules that apply if the user is not a super user.
        is_current: False once the user has changed. The user must then be looked up again.
        decisions: Cached results, by permission or target topic, and source address.
    """

    name: str
    secrets: tuple[tuple[str, int], ...]
    is_super: bool
    rules: tuple[Rule, ...] = ()
    is_current: bool = True
    decisions: dict[tuple[RequiredPermission | str, str], bool] = field(default_factory=dict)

    def may(self, need: RequiredPermission, source: str) -> bool:
        """Return whether the user has a permission from a source address."""
        if self.is_super:
            return True
        is_allowed = self.decisions.get((need, source))
        if is_allowed is None:
            is_allowed = self._remember(need, source, decide(self.rules, need, source))
        return is_allowed

    def may_send(self, topic: str, source: str) -> bool:
        """Return whether the user may send plain messages to a topic from a source address."""
        if self.is_super:
            return True
        is_allowed = self.decisions.get((topic, source))
        if is_allowed is None:
            needed = all(self.may(need, source) for need in needs_to_send(topic))
            is_allowed = self._remember(topic, source, needed)
        return is_allowed

    def _remember(self, key: RequiredPermission | str, source: str, is_allowed: bool) -> bool:
        if len(self.decisions) >= _DECISIONS_MAX:
            self.decisions.clear()
        self.decisions[key, source] = is_allowed
        return is_allowed


class Principal(NamedTuple):
    """The user and source address of a request, stored with the `Command`.

    `user` is None for an unauthenticated request when denials are only logged
    (`access.report_only`).
    """

    user: CachedUser | None
    source: str

    @property
    def name(self) -> str:
        """The user's name, or empty if the request is unauthenticated."""
        return "" if self.user is None else self.user.name


class _Login(NamedTuple):
    """A connection's user, the secret that it used, and that secret's expiry (0: never)."""

    user: CachedUser
    secret: str
    until_ms: int


class Authorizer:
    """Authenticator and authorizer of requests, with a cache of the replicated users."""

    def __init__(
        self, credentials: Credentials, rows: RowReader, clock: Clock, *, report_only: bool = False
    ) -> None:
        """Load the users.

        Args:
            credentials: The cluster's own user, which has every permission.
            rows: The state that holds the other users.
            clock: Used to expire replaced secrets.
            report_only: Whether to write denials to the audit log without enforcing them.

        Raises:
            ConfigError: The users' secrets were encrypted with a different key.
        """
        from dledger.access import (
            secret_encryption,  # a large import that clusters without users avoid
        )

        self._own = CachedUser(
            credentials.access_key, ((credentials.secret_key, 0),), is_super=True
        )
        self._seal = partial(secret_encryption.seal, credentials.seal_key)
        self._unseal = partial(secret_encryption.unseal, credentials.seal_key)
        self._fingerprint_key = hmac.digest(credentials.seal_key, b"fingerprint", "sha256")
        self.key_digest = hmac.digest(credentials.seal_key, b"key digest", "sha256")[:16].hex()
        self._rows = rows
        self._clock = clock
        self._report_only = report_only
        self.audit = Audit(clock)
        # Called with a consumer group and the permission that one of its consumers lacks.
        self.on_consumer_denied: Callable[[str, RequiredPermission], None] = lambda *_: None
        # Whether the state still lacks entries that the log had at the start, such as new users.
        self.is_replaying: Callable[[], bool] = lambda: False
        self._users: dict[str, CachedUser] = {}
        self._stored: dict[str, tuple[User, tuple[Rule, ...]]] = {}
        self.users_changed()

    def users_changed(self) -> None:
        """Reload the users and their rules, and invalidate the cached data of changed users."""
        rules = read_rules(self._rows)
        stored = {
            name: (user, rules.get(name, ())) for name, user in read_users(self._rows).items()
        }
        users = {self._own.name: self._own}
        for name, (user, own_rules) in stored.items():
            known = self._users.get(name)
            if known is not None and self._stored.get(name) == (user, own_rules):
                users[name] = known
            elif user.is_enabled and name != self._own.name:
                held = tuple(
                    (self._unseal(name, secret.sealed), secret.valid_until_ms)
                    for secret in user.secrets
                )
                users[name] = CachedUser(name, held, user.is_super, own_rules)
        for name, known in self._users.items():
            if users.get(name) is not known:
                known.is_current = False
        self._users, self._stored = users, stored

    def is_own(self, name: str) -> bool:
        """Return whether `name` is the user as which the cluster's own servers log in."""
        return name == self._own.name

    def seal(self, name: str, secret: str) -> bytes:
        """Encrypt a user's secret for storage."""
        return self._seal(name, secret)

    def is_sealed(self, name: str, secret: str, sealed: bytes) -> bool:
        """Return whether `sealed` is the encrypted form of a user's `secret`."""
        return self._unseal(name, sealed) == secret

    def is_same_user(self, name: str, one: User, other: User) -> bool:
        """Return whether two records of a user admit the same. Undecryptable ones do not."""
        now_ms = self._clock.wall_ms()
        try:
            ours, theirs = (
                {
                    self._unseal(name, secret.sealed): secret.valid_until_ms
                    for secret in user.secrets
                    if not 0 < secret.valid_until_ms <= now_ms
                }
                for user in (one, other)
            )
        except ConfigError:
            return False
        return (
            (one.is_super, one.is_enabled) == (other.is_super, other.is_enabled)
            and ours.keys() == theirs.keys()
            and all(abs(ours[each] - theirs[each]) <= _EXPIRY_TOLERANCE_MS for each in ours)
        )

    def fingerprint(self, name: str, sealed: bytes) -> str:
        """Return a keyed hash of a user's secret, by which broker groups can compare it.

        Raises:
            ConfigError: The secret was encrypted with a different key.
        """
        text = f"{name}:{self._unseal(name, sealed)}"
        return hmac.digest(self._fingerprint_key, text.encode(), "sha256")[:6].hex()

    # --- authentication -----------------------------------------------------------------------

    def log_in(self, connection: Connection, command: Command) -> dict[str, object]:
        """Handle AUTHENTICATE: issue a nonce, or verify its signature.

        Returns:
            The fields of the response.

        Raises:
            UnknownUserError: The user does not exist, or the signature is wrong.
        """
        context, fields = connection.context, command.ext
        name = fields.get(ACCESS_KEY, "")
        nonce = context.pop(NONCE, None)
        if not name:
            context[NONCE] = made = secrets.token_urlsafe(24)
            return {NONCE: made}
        signature = fields.get(SIGNATURE, "")
        login = None
        if isinstance(nonce, str):
            login = self._login(name, lambda secret: verify_login(secret, nonce, signature))
        if login is None:
            context.pop(_LOGIN, None)
            self._deny(name, connection.peer_host, "AUTHENTICATE", "user or secret are wrong")
        else:
            context[_LOGIN] = login
        return {}

    def verify_signed_date(
        self, connection: Connection, name: str, date: str, signature: str
    ) -> None:
        """Verify the signature of a gRPC call, and log the connection in as its user.

        Raises:
            UnknownUserError: The user does not exist, or the signature is wrong.
        """
        login = self._login(name, lambda secret: is_signed_date(secret, date, signature))
        if login is None:
            self.forget(connection)
            self._deny(name, connection.peer_host, "gRPC", "user or signature are wrong")
        else:
            connection.context[_LOGIN] = login

    def forget(self, connection: Connection) -> None:
        """Log a connection out, after a call without a valid signature."""
        connection.context.pop(_LOGIN, None)

    def is_logged_in(self, connection: Connection) -> bool:
        """Return whether a connection's login is still valid."""
        return self._logged_in_user(connection) is not None

    def is_server(self, connection: Connection) -> bool:
        """Return whether the peer is logged in as the user of the cluster's own servers."""
        return self._logged_in_user(connection) is self._own

    def may_send(self, connection: Connection, frame: Frame, topic: str) -> bool:
        """Return whether a send is authorized, without auditing a denial.

        The fast path for sends calls this. After False, the request must go through `check`.
        """
        user = self._logged_in_user(connection)
        if user is None:
            user = self._signer(*signed_fields(frame), frame.body)
        return user is not None and user.may_send(topic, connection.peer_host)

    def _login(self, name: str, fits: Callable[[str], bool]) -> _Login | None:
        """Return a login with the user's first unexpired secret that `fits` accepts, or None."""
        user = self._users.get(name)
        for secret, until_ms in () if user is None else self._secrets(user):
            if user is not None and fits(secret):
                return _Login(user, secret, until_ms)
        return None

    def _logged_in_user(self, connection: Connection) -> CachedUser | None:
        """Return the current record of a connection's user, or None if its login is invalid."""
        login = connection.context.get(_LOGIN)
        if not isinstance(login, _Login):
            return None
        if login.until_ms and self._clock.wall_ms() >= login.until_ms:
            return None
        if not login.user.is_current:
            login = self._login(login.user.name, login.secret.__eq__)
            if login is None:
                return None
            connection.context[_LOGIN] = login
        return login.user

    def _secrets(self, user: CachedUser) -> Iterable[tuple[str, int]]:
        now_ms = self._clock.wall_ms()
        return [held for held in user.secrets if not held[1] or now_ms < held[1]]

    def _principal(self, connection: Connection, command: Command) -> Principal:
        """Return a request's principal. For a forwarded request, that is the original sender."""
        user, source = self._logged_in_user(connection), connection.peer_host
        if user is None:
            user = self._signed_by(connection, command)
        if user is self._own and (name := _rare_field(command, EXT_PRINCIPAL)) is not None:
            user = self._users.get(name)
            source = command.ext.get(EXT_PRINCIPAL_HOST, "")
            if user is None:
                why = "disabled or removed" if name else _NO_USER
                self._deny(name, source, name_of(command.code), why)
        return Principal(user, source)

    def _signed_by(self, connection: Connection, command: Command) -> CachedUser | None:
        fields, code, source = command.ext, name_of(command.code), connection.peer_host
        name, login = fields.get(ACCESS_KEY, ""), connection.context.get(_LOGIN)
        if name:
            user = self._signer(fields, command.version, command.body)
            if user is None:
                self._deny(name, source, code, "user or signature are wrong")
            return user
        if isinstance(login, _Login):
            why = "disabled or removed, or has another secret by now"
            self._deny(login.user.name, source, code, why)
        else:
            self._deny("", source, code, _NO_USER)
        return None

    def _signer(
        self, fields: Mapping[str, str], version: int, body: bytes | memoryview
    ) -> CachedUser | None:
        """Return the user who signed a request, or None if the signature is invalid."""
        login = self._login(
            fields.get(ACCESS_KEY, ""),
            lambda secret: is_signed(secret, fields, body, version=version),
        )
        return None if login is None else login.user

    # --- authorization ------------------------------------------------------------------------

    def check(
        self, connection: Connection, command: Command, requirements: Sequence[Requirement]
    ) -> None:
        """Authenticate and authorize a request, and store its principal in the command.

        Raises:
            UnknownUserError: The request cannot be authenticated.
            PermissionDeniedError: The principal lacks a required permission.
            RequestError: The request is malformed.
        """
        command.principal = principal = self._principal(connection, command)
        operation = _operation(command)
        changes = bool(operation) or any(requirement.changes for requirement in requirements)
        if principal.user is self._own and not changes:
            return
        what = name_of(command.code)
        if principal.user is not self._own and any(
            requirement.servers_only for requirement in requirements
        ):
            self._deny(principal.name, principal.source, what, _SERVERS_ONLY, denied=True)
        required = needs_of(requirements, command)
        self._decide(principal, what, required)
        is_handed_on = EXT_FORWARDED in command.ext and self.is_server(connection)
        if changes and not is_handed_on:  # the replica that forwarded it has audited it
            self.audit.allowed(principal.name, principal.source, what, required, operation)

    def require(self, command: Command, *required: RequiredPermission, named: str = "") -> None:
        """Check further permissions that a handler determined from a request's contents.

        An error reveals only the names in the request's header, and `named`, which is in its body.

        Raises:
            PermissionDeniedError: The principal lacks one of the permissions.
        """
        principal, what = _checked(command), name_of(command.code)
        self._decide(principal, what, required, names=(*command.ext.values(), named))

    def may(self, command: Command, need: RequiredPermission) -> bool:
        """Return whether a request's principal has a permission, without auditing a denial."""
        principal = _checked(command)
        return self._report_only or (
            principal.user is not None and principal.user.may(need, principal.source)
        )

    def require_grantable(
        self, command: Command, granted: Iterable[Rule], *, is_super: bool
    ) -> None:
        """Check that a request's principal has every permission that it grants to a user.

        Args:
            command: The request.
            granted: The rules being granted.
            is_super: Whether super user status is being granted.

        Raises:
            PermissionDeniedError: The principal lacks a permission that it grants.
        """
        user = _checked(command).user
        if user is None or user.is_super:
            return
        missing = "everything" if is_super else ""
        for rule in granted:
            if not covers(user.rules, rule):
                missing = missing or str(rule)
        if missing:
            why = f"users can grant only permissions that they have, and this gives {missing}"
            what = name_of(command.code)
            self._deny(user.name, _checked(command).source, what, why, denied=True)

    def check_needs(
        self, connection: Connection, what: str, required: Collection[RequiredPermission]
    ) -> None:
        """Check the permissions of a connection's user for an operation that has no `Command`.

        Raises:
            UnknownUserError: The connection is not logged in.
            PermissionDeniedError: The user lacks one of the permissions.
        """
        user = self._logged_in_user(connection)
        if user is None:
            self._deny("", connection.peer_host, what, _NO_USER)
        self._decide(Principal(user, connection.peer_host), what, required)

    # --- members ------------------------------------------------------------------------------

    def joined(self, connection: Connection, command: Command) -> None:
        """Remember the user and source address of a producer or consumer on a connection.

        They are used to authorize what the broker later sends to that client.
        """
        connection.context[_MEMBER] = _checked(command)

    def may_end(self, connection: Connection, topic: str, opener: str) -> bool:
        """Return whether the producer on `connection` may be asked to end a transaction.

        `opener` is the user who sent the transactional message to `topic`.
        """
        user, source = self._member(connection)
        if self._report_only or user is None:
            return self._report_only
        return all(user.may(need, source) for need in needs_to_end(topic, opener, user.name))

    def check_reply(
        self, name: str, source: str, connection: Connection, topics: Iterable[str]
    ) -> None:
        """Check that a user may send a reply message to a connected client.

        A reply is allowed if the user could have received the client's request: the user may read
        one of `topics` to which the client's user may send.

        Raises:
            PermissionDeniedError: There is no such topic.
        """
        replier, (member, member_source) = self._users.get(name), self._member(connection)
        if replier is not None and replier is member:
            return
        is_possible = (
            replier is not None
            and member is not None
            and any(
                member.may(of_topic(topic, PUB), member_source)
                and replier.may(of_topic(topic, SUB), source)
                for topic in topics
            )
        )
        if not is_possible:
            why = "it needs Sub on a topic to which the requesting client may send"
            self._deny(name, source, "SEND_REPLY_MESSAGE", why, denied=True)

    def _member(self, connection: Connection) -> tuple[CachedUser | None, str]:
        held = connection.context.get(_MEMBER)
        if isinstance(held, Principal):
            return self._users.get(held.name), held.source
        return self._logged_in_user(connection), connection.peer_host

    # --- internals ----------------------------------------------------------------------------

    def _decide(
        self,
        principal: Principal,
        what: str,
        required: Collection[RequiredPermission],
        names: Collection[str] | None = None,
    ) -> None:
        """Deny the request unless the principal has every required permission.

        If `names` is given, the error mentions no topic or consumer group outside `names`.
        """
        if principal.user is None:
            return  # report-only mode: the failed authentication is already audited
        for need in required:
            if not principal.user.may(need, principal.source):
                if not self._report_only:
                    self._report_consumer(required, need)
                is_named = need.kind in (Kind.TOPIC, Kind.GROUP)
                may_disclose = names is None or not is_named or need.name in names
                lacks = (
                    need if may_disclose else f"{' or '.join(need.actions)} on the message's topic"
                )
                text = f"user {shown_name(principal.name)} needs {lacks} for {what}"
                why = f"it needs {need}"
                self._deny(principal.name, principal.source, what, why, text=text, denied=True)

    def _report_consumer(
        self, required: Iterable[RequiredPermission], lacking: RequiredPermission
    ) -> None:
        """Report a denial if the request was that of a consumer."""
        for need in required:
            if need.kind is Kind.GROUP and need.actions == SUB:
                self.on_consumer_denied(need.name, lacking)

    def _deny(
        self,
        name: str,
        source: str,
        what: str,
        why: str,
        *,
        text: str = "",
        denied: bool = False,
    ) -> None:
        """Write a denial to the audit log, and raise it unless in report-only mode."""
        self.audit.refused(name, source, what, why, passes=self._report_only)
        if self._report_only:
            return
        if self.is_replaying():
            raise FlowControlError(
                f"{what} cannot be authorized yet, because this replica has not applied its log "
                "since it started: try again when the broker group has a leader"
            )
        kind = PermissionDeniedError if denied else UnknownUserError
        raise kind(text or refusal_text(what, name, why))


def _rare_field(command: Command, name: str) -> str | None:
    """Return a header field that is usually absent, decoding the header only if it is present."""
    raw = command.raw_ext
    return command.ext.get(name) if raw is None or name.encode() in bytes(raw) else None


def _operation(command: Command) -> dict[str, str]:
    """Return the audit fields of an operation on messages or offsets; empty for other requests.

    The client chooses the operation's name. The target of a reset is taken from the request itself.
    """
    if command.code == Code.INVOKE_BROKER_TO_RESET_OFFSET:
        ext = command.ext
        name = ext.get(EXT_OPERATION, "")
        if name not in (Operation.SKIP, Operation.GIVE_UP):
            name = Operation.RESET
        target = {
            "queue": ext.get("queueId", ""),
            "offset": ext.get("offset", ""),
            "timestamp": ext.get("timestamp", ""),
        }
    elif command.code in _INTERVENTIONS and (name := _rare_field(command, EXT_OPERATION) or ""):
        target = {}
    else:
        return {}
    fields = {"operation": name, "message": command.ext.get(EXT_OPERATION_MESSAGE, ""), **target}
    return {key: value for key, value in fields.items() if value}


def _checked(command: Command) -> Principal:
    principal = command.principal
    if not isinstance(principal, Principal):
        raise UnknownUserError(f"the {name_of(command.code)} request has not been authenticated")
    return principal


def principal_of(command: Command) -> tuple[str, str]:
    """Return a request's user name and source address; both empty without access control."""
    principal = command.principal
    return (principal.name, principal.source) if isinstance(principal, Principal) else ("", "")


def is_outdated(command: Command) -> bool:
    """Return whether a request's user, or its rules, have changed since it was authorized."""
    user = command.principal.user if isinstance(command.principal, Principal) else None
    return user is not None and not user.is_current


def on_behalf_of(command: Command) -> dict[str, object]:
    """Return the header fields that tell the leader which user sent a forwarded request.

    An anonymous request gets an empty user name. Without that field, the leader would attribute the
    request to the forwarding server.
    """
    principal = command.principal
    if not isinstance(principal, Principal):
        return {}
    return {EXT_PRINCIPAL: principal.name, EXT_PRINCIPAL_HOST: principal.source}


def make_authorizer(config: AccessSection, rows: RowReader, clock: Clock) -> Authorizer | None:
    """Create the authorizer, or return None if no credentials file is configured.

    Raises:
        ConfigError: The credentials file cannot be used.
    """
    path = config.credentials
    if path is None:
        return None
    credentials = read_credentials(path)
    if not credentials.seal_key:
        rule = (
            "has no seal_key: expected the credentials file of the cluster's servers, not of a user"
        )
        raise ConfigError("access.credentials", str(path), rule)
    return Authorizer(credentials, rows, clock, report_only=config.report_only)
