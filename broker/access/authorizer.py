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

import secrets
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from broker.access.permissions import (
    PUB,
    SUB,
    Touch,
    name_of,
    needs_of,
    needs_to_end,
    needs_to_send,
    of_topic,
)
from broker.access.users import User, read_rules, read_users
from broker.config import AccessSection
from dledger.access.audit import EXT_OPERATION, EXT_OPERATION_MESSAGE, Audit, Operation, shown_name
from dledger.access.credentials import Credentials, read_credentials
from dledger.access.policies import Kind, Need, Rule, covers, decide
from dledger.access.signing import (
    ACCESS_KEY,
    NONCE,
    SIGNATURE,
    answers_login,
    is_signed,
    is_signed_date,
)
from dledger.clock import Clock
from dledger.codes import EXT_ASKER, EXT_ASKER_HOST, EXT_FORWARDED
from dledger.codes import RequestCode as Code
from dledger.errors import ConfigError, PermissionDeniedError
from dledger.remoting.commands import Command, Frame
from dledger.remoting.send_codec import signed_fields
from dledger.remoting.server import Connection
from store.state.feature_tables import RowReader

_LOGIN: Final = "login"
_MEMBER: Final = "member"
_DECISIONS_MAX: Final = 10_000
_NO_USER: Final = "no user is named; this cluster needs one"
_INTERVENTIONS: Final = frozenset({Code.SEND_MESSAGE_V2, Code.CONSUMER_SEND_MESSAGE_BACK})
_SERVERS_ONLY: Final = "only the cluster's own servers ask this"


class UnknownUserError(PermissionDeniedError):
    """The request could not be authenticated."""


@dataclass(eq=False, slots=True)
class Person:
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
    is_known: bool = True
    decided: dict[tuple[Need | str, str], bool] = field(default_factory=dict)

    def may(self, need: Need, source: str) -> bool:
        """Return whether the user has a permission from a source address."""
        if self.is_super:
            return True
        answer = self.decided.get((need, source))
        if answer is None:
            answer = self._note(need, source, decide(self.rules, need, source))
        return answer

    def may_send(self, topic: str, source: str) -> bool:
        """Return whether the user may send to a topic from a source address."""
        if self.is_super:
            return True
        answer = self.decided.get((topic, source))
        if answer is None:
            needed = all(self.may(need, source) for need in needs_to_send(topic))
            answer = self._note(topic, source, needed)
        return answer

    def _note(self, asked: Need | str, source: str, answer: bool) -> bool:
        if len(self.decided) >= _DECISIONS_MAX:
            self.decided.clear()
        self.decided[asked, source] = answer
        return answer


class Asker(NamedTuple):
    """The user and source address of a request, stored with the `Command`.

    `user` is None for an unauthenticated request in report-only mode.
    """

    person: Person | None
    source: str

    @property
    def name(self) -> str:
        """The user's name, or empty if the request is unauthenticated."""
        return "" if self.person is None else self.person.name


class _Login(NamedTuple):
    """A connection's user, the secret that it used, and that secret's expiry (0: never)."""

    person: Person
    secret: str
    until_ms: int


class Guard:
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

        self._own = Person(credentials.access_key, ((credentials.secret_key, 0),), is_super=True)
        self._seal = partial(secret_encryption.seal, credentials.seal_key)
        self._unseal = partial(secret_encryption.unseal, credentials.seal_key)
        self._rows = rows
        self._clock = clock
        self._report_only = report_only
        self.audit = Audit(clock)
        self._people: dict[str, Person] = {}
        self._stored: dict[str, tuple[User, tuple[Rule, ...]]] = {}
        self.users_changed()

    def users_changed(self) -> None:
        """Reload the users and rules, and invalidate the records of changed users."""
        rules = read_rules(self._rows)
        stored = {
            name: (user, rules.get(name, ())) for name, user in read_users(self._rows).items()
        }
        people = {self._own.name: self._own}
        for name, (user, own_rules) in stored.items():
            known = self._people.get(name)
            if known is not None and self._stored.get(name) == (user, own_rules):
                people[name] = known
            elif user.is_enabled and name != self._own.name:
                held = tuple(
                    (self._unseal(name, secret.sealed), secret.valid_until_ms)
                    for secret in user.secrets
                )
                people[name] = Person(name, held, user.is_super, own_rules)
        for name, known in self._people.items():
            if people.get(name) is not known:
                known.is_known = False
        self._people, self._stored = people, stored

    def is_own(self, name: str) -> bool:
        """Return whether a name is that of the cluster's own user."""
        return name == self._own.name

    def seal(self, name: str, secret: str) -> bytes:
        """Encrypt a user's secret for storage."""
        return self._seal(name, secret)

    def is_sealed(self, name: str, secret: str, sealed: bytes) -> bool:
        """Return whether `sealed` is the encrypted form of a user's `secret`."""
        return self._unseal(name, sealed) == secret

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
            login = self._login(name, lambda secret: answers_login(secret, nonce, signature))
        if login is None:
            context.pop(_LOGIN, None)
            self._refuse(name, connection.peer_host, "AUTHENTICATE", "user or secret are wrong")
        else:
            context[_LOGIN] = login
        return {}

    def recognise_date(self, connection: Connection, name: str, date: str, signature: str) -> None:
        """Verify the signature of a gRPC call, and log the connection in as its user.

        Raises:
            UnknownUserError: The user does not exist, or the signature is wrong.
        """
        login = self._login(name, lambda secret: is_signed_date(secret, date, signature))
        if login is None:
            self.forget(connection)
            self._refuse(name, connection.peer_host, "gRPC", "user or signature are wrong")
        else:
            connection.context[_LOGIN] = login

    def forget(self, connection: Connection) -> None:
        """Log a connection out, after a call without a valid signature."""
        connection.context.pop(_LOGIN, None)

    def is_logged_in(self, connection: Connection) -> bool:
        """Return whether a connection's login is still valid."""
        return self._holder(connection) is not None

    def is_server(self, connection: Connection) -> bool:
        """Return whether the peer is logged in as the cluster's own user."""
        return self._holder(connection) is self._own

    def may_send(self, connection: Connection, frame: Frame, topic: str) -> bool:
        """Return whether a send is authorized on the fast path. If not, `check` decides."""
        person = self._holder(connection)
        if person is None:
            person = self._signer(*signed_fields(frame), frame.body)
        return person is not None and person.may_send(topic, connection.peer_host)

    def _login(self, name: str, fits: Callable[[str], bool]) -> _Login | None:
        """Return a login for the first of a user's valid secrets that `fits`, or None."""
        person = self._people.get(name)
        for secret, until_ms in () if person is None else self._secrets(person):
            if person is not None and fits(secret):
                return _Login(person, secret, until_ms)
        return None

    def _holder(self, connection: Connection) -> Person | None:
        """Return the current record of a connection's user, or None if its login is invalid."""
        login = connection.context.get(_LOGIN)
        if not isinstance(login, _Login):
            return None
        if login.until_ms and self._clock.wall_ms() >= login.until_ms:
            return None
        if not login.person.is_known:
            login = self._login(login.person.name, login.secret.__eq__)
            if login is None:
                return None
            connection.context[_LOGIN] = login
        return login.person

    def _secrets(self, person: Person) -> Iterable[tuple[str, int]]:
        now_ms = self._clock.wall_ms()
        return [held for held in person.secrets if not held[1] or now_ms < held[1]]

    def _asker(self, connection: Connection, command: Command) -> Asker:
        """Return a request's principal. For a forwarded request, that is the original sender."""
        person, source = self._holder(connection), connection.peer_host
        if person is None:
            person = self._signed_by(connection, command)
        if person is self._own and (name := _rare_field(command, EXT_ASKER)) is not None:
            person = self._people.get(name)
            source = command.ext.get(EXT_ASKER_HOST, "")
            if person is None:
                why = "disabled or removed" if name else _NO_USER
                self._refuse(name, source, name_of(command.code), why)
        return Asker(person, source)

    def _signed_by(self, connection: Connection, command: Command) -> Person | None:
        fields, code, source = command.ext, name_of(command.code), connection.peer_host
        name, login = fields.get(ACCESS_KEY, ""), connection.context.get(_LOGIN)
        if name:
            person = self._signer(fields, command.version, command.body)
            if person is None:
                self._refuse(name, source, code, "user or signature are wrong")
            return person
        if isinstance(login, _Login):
            why = "disabled or removed, or has another secret by now"
            self._refuse(login.person.name, source, code, why)
        else:
            self._refuse("", source, code, _NO_USER)
        return None

    def _signer(
        self, fields: Mapping[str, str], version: int, body: bytes | memoryview
    ) -> Person | None:
        """Return the user who signed a request, or None if the signature is invalid."""
        login = self._login(
            fields.get(ACCESS_KEY, ""),
            lambda secret: is_signed(secret, fields, body, version=version),
        )
        return None if login is None else login.person

    # --- authorization ------------------------------------------------------------------------

    def check(self, connection: Connection, command: Command, touches: Sequence[Touch]) -> None:
        """Authenticate and authorize a request, and store its principal in the command.

        Raises:
            UnknownUserError: The request cannot be authenticated.
            PermissionDeniedError: The principal lacks a required permission.
            RequestError: The request is malformed.
        """
        command.asker = asker = self._asker(connection, command)
        operation = _operation(command)
        changes = bool(operation) or any(touch.changes for touch in touches)
        if asker.person is self._own and not changes:
            return
        what = name_of(command.code)
        if asker.person is not self._own and any(touch.servers_only for touch in touches):
            self._refuse(asker.name, asker.source, what, _SERVERS_ONLY, denied=True)
        needs = needs_of(touches, command)
        self._decide(asker, what, needs)
        is_handed_on = EXT_FORWARDED in command.ext and self.is_server(connection)
        if changes and not is_handed_on:  # the replica that forwarded it has audited it
            self.audit.allowed(asker.name, asker.source, what, needs, operation)

    def require(self, command: Command, *needs: Need) -> None:
        """Check further permissions that a handler determined from a request's contents.

        Raises:
            PermissionDeniedError: The principal lacks one of the permissions.
        """
        asker, what = _checked(command), name_of(command.code)
        self._decide(asker, what, needs, names=command.ext.values())

    def may(self, command: Command, need: Need) -> bool:
        """Return whether a request's principal has a permission, without auditing a denial."""
        asker = _checked(command)
        return self._report_only or (
            asker.person is not None and asker.person.may(need, asker.source)
        )

    def require_held(self, command: Command, granted: Iterable[Rule], *, is_super: bool) -> None:
        """Check that a request's principal has every permission that it grants to a user.

        Args:
            command: The request.
            granted: The rules being granted.
            is_super: Whether super user status is being granted.

        Raises:
            PermissionDeniedError: The principal lacks a permission that it grants.
        """
        person = _checked(command).person
        if person is None or person.is_super:
            return
        missing = "everything" if is_super else ""
        for rule in granted:
            if not covers(person.rules, rule):
                missing = missing or str(rule)
        if missing:
            why = f"users can grant only permissions that they have, and this gives {missing}"
            what = name_of(command.code)
            self._refuse(person.name, _checked(command).source, what, why, denied=True)

    def check_needs(self, connection: Connection, what: str, needs: Iterable[Need]) -> None:
        """Check the permissions of a connection's user for an operation that has no `Command`.

        Raises:
            UnknownUserError: The connection is not logged in.
            PermissionDeniedError: The user lacks one of the permissions.
        """
        person = self._holder(connection)
        if person is None:
            self._refuse("", connection.peer_host, what, _NO_USER)
        self._decide(Asker(person, connection.peer_host), what, needs)

    # --- members ------------------------------------------------------------------------------

    def joined(self, connection: Connection, command: Command) -> None:
        """Record the principal of a connection's clients, to authorize later requests to them."""
        connection.context[_MEMBER] = _checked(command)

    def may_end(self, connection: Connection, topic: str, opener: str) -> bool:
        """Return whether a producer may receive checks for a transaction that `opener` opened."""
        person, source = self._member(connection)
        if self._report_only or person is None:
            return self._report_only
        return all(person.may(need, source) for need in needs_to_end(topic, opener, person.name))

    def check_reply(
        self, name: str, source: str, connection: Connection, topics: Iterable[str]
    ) -> None:
        """Check that a user may send a reply message to a connected client.

        A reply is allowed if the user could have received the client's request: the user may read
        one of `topics` to which the client's user may send.

        Raises:
            PermissionDeniedError: There is no such topic.
        """
        replier, (asked, asked_source) = self._people.get(name), self._member(connection)
        if replier is not None and replier is asked:
            return
        is_possible = (
            replier is not None
            and asked is not None
            and any(
                asked.may(of_topic(topic, PUB), asked_source)
                and replier.may(of_topic(topic, SUB), source)
                for topic in topics
            )
        )
        if not is_possible:
            why = "it needs Sub on a topic to which the requesting client may send"
            self._refuse(name, source, "SEND_REPLY_MESSAGE", why, denied=True)

    def _member(self, connection: Connection) -> tuple[Person | None, str]:
        held = connection.context.get(_MEMBER)
        if isinstance(held, Asker):
            return self._people.get(held.name), held.source
        return self._holder(connection), connection.peer_host

    # --- internals ----------------------------------------------------------------------------

    def _decide(
        self,
        asker: Asker,
        what: str,
        needs: Iterable[Need],
        names: Collection[str] | None = None,
    ) -> None:
        """Check permissions. If `names` is given, the error reveals no other resource names."""
        if asker.person is None:
            return  # report-only mode: the failed authentication is already audited
        for need in needs:
            if not asker.person.may(need, asker.source):
                is_named = need.kind in (Kind.TOPIC, Kind.GROUP)
                is_told = names is None or not is_named or need.name in names
                lacks = need if is_told else f"{' or '.join(need.actions)} on the message's topic"
                text = f"user {shown_name(asker.name)} needs {lacks} for {what}"
                why = f"it needs {need}"
                self._refuse(asker.name, asker.source, what, why, text=text, denied=True)

    def _refuse(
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
        kind = PermissionDeniedError if denied else UnknownUserError
        raise kind(text or f"{what} is refused for user {shown_name(name)}: {why}")


def _rare_field(command: Command, name: str) -> str | None:
    """Return an extension field, without decoding the fields if it is absent."""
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


def _checked(command: Command) -> Asker:
    asker = command.asker
    if not isinstance(asker, Asker):
        raise UnknownUserError(f"{name_of(command.code)} was not checked")
    return asker


def asker_of(command: Command) -> tuple[str, str]:
    """Return a request's user name and source address; both empty without access control."""
    asker = command.asker
    return (asker.name, asker.source) if isinstance(asker, Asker) else ("", "")


def on_behalf_of(command: Command) -> dict[str, object]:
    """Return the fields that name the principal of a forwarded request.

    An anonymous request gets an empty name. Without one it would count as the forwarding server's.
    """
    asker = command.asker
    if not isinstance(asker, Asker):
        return {}
    return {EXT_ASKER: asker.name, EXT_ASKER_HOST: asker.source}


def guard_of(config: AccessSection, rows: RowReader, clock: Clock) -> Guard | None:
    """Create the authorizer, or return None if no credentials file is configured.

    Raises:
        ConfigError: The credentials file cannot be used.
    """
    path = config.credentials
    if path is None:
        return None
    credentials = read_credentials(path)
    if not credentials.seal_key:
        rule = "has no seal_key: it is a user's file, not that of the cluster's servers"
        raise ConfigError("access.credentials", str(path), rule)
    return Guard(credentials, rows, clock, report_only=config.report_only)
