"""Lets requests pass whose sender is known and allowed to ask them.

A sender is known by the signature in a request, as RocketMQ's clients make it, or because it has
logged in on its connection (AUTHENTICATE). Both are looked up anew with each request, so that a
user who was locked out is out at once, also on open connections, and a secret that was replaced
ends with its grace.

What a request needs stands beside its handler (`broker.access.permissions`). A handler that touches
what
the request does not name checks that itself, for the same sender: `require`. A replica that hands a
request on says for whom, and the leader checks it again.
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
    """The request does not show whose it is."""


@dataclass(eq=False, slots=True)
class Person:
    """A user as this replica knows him.

    Attributes:
        name: His name.
        secrets: Those that count, with their ends in ms (0: never).
        is_super: Whether he may do everything.
        rules: What he may do otherwise.
        is_known: False once he was changed: whoever holds this record has to look him up again.
        decided: What was asked before, a need or a topic to send to, and the answer.
    """

    name: str
    secrets: tuple[tuple[str, int], ...]
    is_super: bool
    rules: tuple[Rule, ...] = ()
    is_known: bool = True
    decided: dict[tuple[Need | str, str], bool] = field(default_factory=dict)

    def may(self, need: Need, source: str) -> bool:
        """Whether he may do that from there."""
        if self.is_super:
            return True
        answer = self.decided.get((need, source))
        if answer is None:
            answer = self._note(need, source, decide(self.rules, need, source))
        return answer

    def may_send(self, topic: str, source: str) -> bool:
        """Whether he may send to a topic from there."""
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
    """Who has sent a request, and from where; `person` None: nobody, where that is only reported.

    It stays with the request (`Command.asker`) for as long as that is answered.
    """

    person: Person | None
    source: str

    @property
    def name(self) -> str:
        """His name, empty for nobody."""
        return "" if self.person is None else self.person.name


class _Login(NamedTuple):
    """As whom a connection has logged in, and until when that secret counts (0: for good)."""

    person: Person
    secret: str
    until_ms: int


class Guard:
    """Knows the users, and decides about each request."""

    def __init__(
        self, credentials: Credentials, rows: RowReader, clock: Clock, *, report_only: bool = False
    ) -> None:
        """Reads the users.

        Args:
            credentials: The cluster's own user, who may do everything.
            rows: Where the others are stored.
            clock: Tells when a secret that was replaced ends to count.
            report_only: Whether refusals are only written to the audit log.

        Raises:
            ConfigError: The users' secrets were sealed by another key.
        """
        from dledger.access import (
            secret_encryption,  # its library is large: not for clusters without users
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
        """Takes note of what was stored."""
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
        """Whether a name is that of the cluster's own user."""
        return name == self._own.name

    def seal(self, name: str, secret: str) -> bytes:
        """Returns a user's secret as it may be stored."""
        return self._seal(name, secret)

    def is_sealed(self, name: str, secret: str, sealed: bytes) -> bool:
        """Whether a user's secret is the one that is stored."""
        return self._unseal(name, sealed) == secret

    # --- who ----------------------------------------------------------------------------------

    def log_in(self, connection: Connection, command: Command) -> dict[str, object]:
        """AUTHENTICATE: makes up a number, or takes the answer to it; returns the answer's fields.

        Raises:
            UnknownUserError: There is no such user, or the answer is wrong.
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
        """Takes the signature of a gRPC call; the connection is then that user's.

        Raises:
            UnknownUserError: There is no such user, or the signature is wrong.
        """
        login = self._login(name, lambda secret: is_signed_date(secret, date, signature))
        if login is None:
            self.forget(connection)
            self._refuse(name, connection.peer_host, "gRPC", "user or signature are wrong")
        else:
            connection.context[_LOGIN] = login

    def forget(self, connection: Connection) -> None:
        """Takes note that a call came without a signature."""
        connection.context.pop(_LOGIN, None)

    def is_logged_in(self, connection: Connection) -> bool:
        """Whether a connection is a user's still."""
        return self._holder(connection) is not None

    def is_server(self, connection: Connection) -> bool:
        """Whether one of the cluster's own servers is on the other side."""
        return self._holder(connection) is self._own

    def may_send(self, connection: Connection, frame: Frame, topic: str) -> bool:
        """Whether an ordinary send may pass; if not, `check` says why, or finds that it may."""
        person = self._holder(connection)
        if person is None:
            person = self._signer(*signed_fields(frame), frame.body)
        return person is not None and person.may_send(topic, connection.peer_host)

    def _login(self, name: str, fits: Callable[[str], bool]) -> _Login | None:
        """Returns the login by whichever secret of a user fits, None without one."""
        person = self._people.get(name)
        for secret, until_ms in () if person is None else self._secrets(person):
            if person is not None and fits(secret):
                return _Login(person, secret, until_ms)
        return None

    def _holder(self, connection: Connection) -> Person | None:
        """Returns whose a connection is: he may have other rules by now, but not another secret."""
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
        """Returns who asks; behind another replica, on whose behalf it does."""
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
        """Returns who has signed a request."""
        login = self._login(
            fields.get(ACCESS_KEY, ""),
            lambda secret: is_signed(secret, fields, body, version=version),
        )
        return None if login is None else login.person

    # --- what ---------------------------------------------------------------------------------

    def check(self, connection: Connection, command: Command, touches: Sequence[Touch]) -> None:
        """Returns if a request may pass, and notes with it whose it is.

        Raises:
            UnknownUserError: It does not show whose it is.
            PermissionDeniedError: Its sender may not do that.
            RequestError: It does not say what it wants.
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
        if changes and not is_handed_on:  # then it was written down where it came in
            self.audit.allowed(asker.name, asker.source, what, needs, operation)

    def require(self, command: Command, *needs: Need) -> None:
        """Returns if whoever sent a request may also do what its handler found it to touch.

        Raises:
            PermissionDeniedError: He may not.
        """
        asker, what = _checked(command), name_of(command.code)
        self._decide(asker, what, needs, names=command.ext.values())

    def may(self, command: Command, need: Need) -> bool:
        """Whether whoever sent a request may see something; if not, it is left out unsaid."""
        asker = _checked(command)
        return self._report_only or (
            asker.person is not None and asker.person.may(need, asker.source)
        )

    def require_held(self, command: Command, granted: Iterable[Rule], *, is_super: bool) -> None:
        """Returns if whoever sent a request has himself what it gives somebody else.

        Args:
            command: The request.
            granted: What the other one gets.
            is_super: Whether that is everything.

        Raises:
            PermissionDeniedError: It is more than he has.
        """
        person = _checked(command).person
        if person is None or person.is_super:
            return
        missing = "everything" if is_super else ""
        for rule in granted:
            if not covers(person.rules, rule):
                missing = missing or str(rule)
        if missing:
            why = f"nobody gives more than he has, and this gives {missing}"
            what = name_of(command.code)
            self._refuse(person.name, _checked(command).source, what, why, denied=True)

    def check_needs(self, connection: Connection, what: str, needs: Iterable[Need]) -> None:
        """Returns if the user of a connection may do something that is no request.

        Raises:
            UnknownUserError: It is nobody's.
            PermissionDeniedError: He may not.
        """
        person = self._holder(connection)
        if person is None:
            self._refuse("", connection.peer_host, what, _NO_USER)
        self._decide(Asker(person, connection.peer_host), what, needs)

    # --- members ------------------------------------------------------------------------------

    def joined(self, connection: Connection, command: Command) -> None:
        """Notes whose the clients on a connection are: the broker may ask them something later."""
        connection.context[_MEMBER] = _checked(command)

    def may_end(self, connection: Connection, topic: str, opener: str) -> bool:
        """Whether a connected producer may be asked about a transaction that `opener` opened."""
        person, source = self._member(connection)
        if self._report_only or person is None:
            return self._report_only
        return all(person.may(need, source) for need in needs_to_end(topic, opener, person.name))

    def check_reply(
        self, name: str, source: str, connection: Connection, topics: Iterable[str]
    ) -> None:
        """Returns if a user may answer a request of a connected client.

        He may if he can have got it: he reads a topic to which the client's user may send.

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
            why = "it needs Sub on a topic to which the client may send that is answered"
            self._refuse(name, source, "SEND_REPLY_MESSAGE", why, denied=True)

    def _member(self, connection: Connection) -> tuple[Person | None, str]:
        held = connection.context.get(_MEMBER)
        if isinstance(held, Asker):
            return self._people.get(held.name), held.source
        return self._holder(connection), connection.peer_host

    # --- inside -------------------------------------------------------------------------------

    def _decide(
        self,
        asker: Asker,
        what: str,
        needs: Iterable[Need],
        names: Collection[str] | None = None,
    ) -> None:
        """Returns if somebody may do something; the refusal tells no names but those given."""
        if asker.person is None:
            return  # that nobody is known has been reported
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
        """Raises the refusal, or only writes it down where that is all that is wanted."""
        self.audit.refused(name, source, what, why, passes=self._report_only)
        if self._report_only:
            return
        kind = PermissionDeniedError if denied else UnknownUserError
        raise kind(text or f"{what} is refused for user {shown_name(name)}: {why}")


def _rare_field(command: Command, name: str) -> str | None:
    """Returns an extension field, without decoding the fields if it is absent."""
    raw = command.raw_ext
    return command.ext.get(name) if raw is None or name.encode() in bytes(raw) else None


def _operation(command: Command) -> dict[str, str]:
    """Returns the audit fields of an operation on messages or offsets; empty for other requests.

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
    """Returns the user whose request this is, and from where; both empty where nobody is asked."""
    asker = command.asker
    return (asker.name, asker.source) if isinstance(asker, Asker) else ("", "")


def on_behalf_of(command: Command) -> dict[str, object]:
    """Returns the fields that name the user of a forwarded request.

    An anonymous request gets an empty name. Without one it would count as the forwarding server's.
    """
    asker = command.asker
    if not isinstance(asker, Asker):
        return {}
    return {EXT_ASKER: asker.name, EXT_ASKER_HOST: asker.source}


def guard_of(config: AccessSection, rows: RowReader, clock: Clock) -> Guard | None:
    """Returns the guard of a cluster whose own credentials lie in a file; None without one.

    Raises:
        ConfigError: The file cannot be used.
    """
    path = config.credentials
    if path is None:
        return None
    credentials = read_credentials(path)
    if not credentials.seal_key:
        rule = "has no seal_key: it is a user's file, not that of the cluster's servers"
        raise ConfigError("access.credentials", str(path), rule)
    return Guard(credentials, rows, clock, report_only=config.report_only)
