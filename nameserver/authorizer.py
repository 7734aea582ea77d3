"""Authentication and authorization of nameserver requests.

A caller that can register a broker or change key-value entries can redirect every client. If
credentials are configured, changes therefore require the cluster's internal user. Routes are public
unless reads also require a user. In that mode, the broker groups send their users to the nameserver
(`nameserver.read_access`).

Other users' logins are verified when they send requests, not when they log in, because a nameserver
that has just started may not have received any users yet.

`REQUIREMENTS` declares the permission for each request. docs/security/permissions.md is generated
from it.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from dledger.access.audit import Audit, refusal_text, shown_name
from dledger.access.credentials import Credentials
from dledger.access.policies import Action, Kind, RequiredPermission
from dledger.access.signing import ACCESS_KEY, NONCE, SIGNATURE, is_signed, verify_login
from dledger.access.user_sync import SharedUser, decode_users
from dledger.clock import Clock
from dledger.codes import ORDER_TOPIC_NAMESPACE, RequestCode
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, FlowControlError, PermissionDeniedError
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from nameserver.read_access import UNRESTRICTED, KnownUser, Principal, UserDirectory


class Requirement(NamedTuple):
    """The authorization requirement of a request.

    Attributes:
        text: A description for the documentation and the audit log.
        need: Returns the permission required with `access = "reads"`. If None, any user may send
            the request, and the handler filters the response.
        is_closed: With `access = "changes"`, the request requires the cluster's internal user.
        servers_only: The request requires the cluster's internal user in every access mode.
        is_quiet: The request is periodic, so its successes are not audit-logged.
    """

    text: str
    need: Callable[[Command], RequiredPermission] | None = None
    is_closed: bool = False
    servers_only: bool = False
    is_quiet: bool = False


def _cluster(action: Action) -> Requirement:
    need = RequiredPermission(Kind.CLUSTER, "*", (action,))
    return Requirement(f"{action} on the cluster", lambda _command: need, is_closed=True)


def _deleted_topic(command: Command) -> RequiredPermission:
    return RequiredPermission(Kind.TOPIC, command.ext.get("topic", "") or "*", (Action.DELETE,))


PUBLIC: Final = Requirement("nothing: this is the login")
_SERVERS: Final = Requirement("a server of the cluster", is_closed=True, servers_only=True)
_PERIODIC: Final = _SERVERS._replace(is_quiet=True)
_USERS: Final = Requirement("any user")
_FILTERED: Final = Requirement("any user; lists the topics to which the user has a right")
_CHANGE: Final = _cluster(Action.UPDATE)

REQUIREMENTS: Final[Mapping[int, Requirement]] = {
    Code.AUTHENTICATE: PUBLIC,
    Code.REGISTER_BROKER: _PERIODIC,
    Code.BROKER_HEARTBEAT: _PERIODIC,
    Code.QUERY_DATA_VERSION: _PERIODIC,
    Code.PUT_USERS: _PERIODIC,
    Code.UNREGISTER_BROKER: _SERVERS,
    Code.GET_ROUTEINFO_BY_TOPIC: Requirement(
        "any right on the topic; for some system topics any user"
    ),
    Code.GET_BROKER_CLUSTER_INFO: _USERS,
    Code.GET_BROKER_MEMBER_GROUP: _USERS,
    Code.GET_SYSTEM_TOPIC_LIST_FROM_NAMESERVER: _USERS,
    Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: _FILTERED,
    Code.GET_TOPICS_BY_CLUSTER: _FILTERED,
    Code.GET_KV_CONFIG: Requirement(
        "any right on the ordered topic; for names of broker groups any user; "
        "otherwise Get on the cluster"
    ),
    Code.GET_KVLIST_BY_NAMESPACE: Requirement(
        "any user for ordered topics, of which it lists those to which the user has a right, "
        "and for names of broker groups; otherwise Get on the cluster"
    ),
    Code.DELETE_TOPIC_IN_NAMESRV: Requirement(
        "Delete on the topic", _deleted_topic, is_closed=True
    ),
    Code.REGISTER_TOPIC_IN_NAMESRV: _CHANGE,
    Code.WIPE_WRITE_PERM_OF_BROKER: _CHANGE,
    Code.ADD_WRITE_PERM_OF_BROKER: _CHANGE,
    Code.PUT_KV_CONFIG: _CHANGE,
    Code.DELETE_KV_CONFIG: _CHANGE,
    Code.UPDATE_NAMESERVER_CONFIG: _CHANGE,
    Code.GET_NAMESERVER_CONFIG: _cluster(Action.GET),
}


Access = Literal["changes", "report", "reads"]

_AUDITED_FIELDS: Final = ("topic", "brokerName", "brokerAddr", "namespace", "key")
_IS_OWN: Final = "is the cluster's own user"
_LOGIN: Final = "login"
_NEEDS_OWN: Final = "it needs the cluster's own user"


class UndecidedError(DLedgerError):
    """A request lacks a permission, but should be checked again after a short delay.

    The permission may just have been granted on a broker and not have reached this nameserver yet.
    """

    definite = True


@dataclass(slots=True)
class _Login:
    """A connection's login signature, and the cached principal that it authenticates."""

    name: str
    nonce: str
    signature: str
    version: int = -1  # `UserDirectory.version` when `principal` was computed
    principal: Principal = UNRESTRICTED


class Authorizer:
    """Authorizer of nameserver requests, by the cluster's internal user or the brokers' users."""

    def __init__(self, credentials: Credentials, clock: Clock, access: Access = "changes") -> None:
        """Initialize the authorizer.

        Args:
            credentials: The credentials of the cluster's internal user.
            clock: Supplies the time for secret expiry and for the audit log.
            access: The access mode. See `NameserverConfig.access`.
        """
        self._own = credentials
        self._clock = clock
        self._access = access
        self.audit = Audit(clock)
        self._users = UserDirectory()
        self._is_deciding = False

    # --- users ----------------------------------------------------------------------------------

    def registered(self, group: str, *, has_users: bool | None, leads: bool) -> bool | None:
        """Record whether a registering broker group has users.

        Returns:
            Whether this nameserver has the broker group's current user list, or None if it needs no
            list from this replica.
        """
        if self._access == "changes":
            return None
        return self._users.registered(group, has_users=has_users, leads=leads)

    def put_users(self, group: str, body: bytes | memoryview, *, leads: bool) -> None:
        """Decrypt and store the users from a PUT_USERS request.

        Raises:
            MalformedBodyError: The body is not a user list.
            ConfigError: The secrets were encrypted with a different key than this nameserver's.
        """
        from dledger.access.secret_encryption import unseal  # lazy: loads a large library

        def opened(user: SharedUser) -> KnownUser:
            held = [
                (unseal(self._own.seal_key, user.name, sealed), until_ms)
                for sealed, until_ms in user.secrets
            ]
            return KnownUser(tuple(held), user.is_super, user.rules)

        users = {user.name: opened(user) for user in decode_users(body)}
        self._users.put(group, users, leads=leads)

    def keep_only(self, groups: Collection[str]) -> None:
        """Forget the user lists of all broker groups except those named in `groups`."""
        self._users.keep_only(groups)

    # --- authentication -------------------------------------------------------------------------

    def log_in(self, connection: Connection, command: Command) -> Mapping[str, object]:
        """Handle AUTHENTICATE: issue a nonce or accept its signature. Return the response fields.

        Raises:
            PermissionDeniedError: A login as the internal user has an invalid signature.
        """
        fields, context = command.ext, connection.context
        name, signature = fields.get(ACCESS_KEY, ""), fields.get(SIGNATURE, "")
        nonce = context.pop(NONCE, None)
        if not name:
            context[NONCE] = made = secrets.token_urlsafe(24)
            return {NONCE: made}
        context.pop(_IS_OWN, None)
        context.pop(_LOGIN, None)
        if name == self._own.access_key:
            if not isinstance(nonce, str) or not verify_login(
                self._own.secret_key, nonce, signature
            ):
                self._deny(name, connection, command, "user or secret are wrong")
            context[_IS_OWN] = True
        elif isinstance(nonce, str):
            context[_LOGIN] = _Login(name, nonce, signature)
        return {}

    def _is_own(self, connection: Connection, command: Command) -> bool:
        fields = command.ext
        return _IS_OWN in connection.context or (
            fields.get(ACCESS_KEY) == self._own.access_key
            and is_signed(self._own.secret_key, fields, command.body, version=command.version)
        )

    def _principal(self, connection: Connection, command: Command) -> Principal:
        """Return a request's principal.

        The principal of a logged-in connection is cached until a user list changes or the user's
        secret expires.
        """
        context, fields = connection.context, command.ext
        now_ms, readers = self._clock.wall_ms(), self._users
        name, source = fields.get(ACCESS_KEY, ""), connection.peer_host
        if name:

            def is_signer(secret: str) -> bool:
                return is_signed(secret, fields, command.body, version=command.version)

            return readers.principal(name, source, is_signer, now_ms)
        login = context.get(_LOGIN)
        if not isinstance(login, _Login):
            return readers.principal("", source, lambda _secret: False, now_ms)
        held = login.principal
        is_old = login.version != readers.version or 0 < held.until_ms <= now_ms
        if is_old:

            def matches_secret(secret: str) -> bool:
                return verify_login(secret, login.nonce, login.signature)

            login.principal = held = readers.principal(login.name, source, matches_secret, now_ms)
            login.version = readers.version
        return held

    # --- authorization --------------------------------------------------------------------------

    def check(self, connection: Connection, command: Command) -> Principal:
        """Authorize a request and return its principal.

        Raises:
            PermissionDeniedError: The request is denied.
            FlowControlError: The brokers have not sent their users yet.
            UndecidedError: The request is provisionally denied and should be checked again.
        """
        permission = REQUIREMENTS[command.code]
        if permission is PUBLIC:
            return UNRESTRICTED
        if self._is_own(connection, command):
            if permission.is_closed and not permission.is_quiet:
                self._allowed(self._own.access_key, connection, command, permission.text)
            return UNRESTRICTED
        if self._access == "changes" or permission.servers_only:
            if permission.is_closed:
                self._deny(_name(connection, command), connection, command, _NEEDS_OWN)
            return UNRESTRICTED
        principal = self._principal(connection, command)
        if permission.need is not None:
            need = permission.need(command)
            if not principal.may(need):
                self._deny_principal(principal, connection, command, str(need))
            self._allowed(principal.name, connection, command, str(need))
        elif not principal.is_user:
            self._deny_principal(principal, connection, command, "")
        return principal

    def require(
        self,
        connection: Connection,
        command: Command,
        principal: Principal,
        *,
        allowed: bool,
        permission: str,
    ) -> None:
        """Deny a request unless `allowed`, the result of the handler's own check, is true.

        With `access = "report"`, the denial is only logged.

        Raises:
            PermissionDeniedError: `allowed` is false.
        """
        if not allowed:
            self._deny_principal(principal, connection, command, permission)

    def shown_to(self, principal: Principal) -> Principal:
        """Return the principal whose permissions decide which entries a listing includes.

        That is `principal` with `access = "reads"`, and an unrestricted principal otherwise.
        """
        return principal if self._access == "reads" else UNRESTRICTED

    @contextmanager
    def deciding(self) -> Iterator[None]:
        """Within the `with` block, deny requests at once instead of asking for a later recheck."""
        self._is_deciding = True
        try:
            yield
        finally:
            self._is_deciding = False

    def _deny_principal(
        self, principal: Principal, connection: Connection, command: Command, permission: str
    ) -> None:
        if principal.name and not self._is_deciding and self._access == "reads":
            raise UndecidedError
        if principal.is_early and principal.name:
            raise FlowControlError(
                "cannot authenticate yet: no broker has sent its users to this "
                "nameserver; try again"
            )
        if not principal.name:
            why = "no user is named; this nameserver needs one"
        elif not principal.known:
            why = "user or secret are wrong"
        else:
            request_name = RequestCode(command.code).name
            text = f"user {shown_name(principal.name)} needs {permission} for {request_name}"
            self._deny(principal.name, connection, command, f"it needs {permission}", text)
            return
        self._deny(principal.name, connection, command, why)

    def _allowed(self, name: str, connection: Connection, command: Command, text: str) -> None:
        ext, request = command.ext, RequestCode(command.code).name
        details: dict[str, str] = {field: ext[field] for field in _AUDITED_FIELDS if field in ext}
        if (
            "value" in ext and ext.get("namespace") == ORDER_TOPIC_NAMESPACE
        ):  # others may hold secrets
            details["value"] = ext["value"]
        self.audit.allowed(name, connection.peer_host, request, [text], details)

    def _deny(
        self, name: str, connection: Connection, command: Command, why: str, text: str = ""
    ) -> None:
        passes = self._access == "report" and not REQUIREMENTS[command.code].is_closed
        request_name = RequestCode(command.code).name
        self.audit.refused(name, connection.peer_host, request_name, why, passes=passes)
        if not passes:
            raise PermissionDeniedError(text or refusal_text(request_name, name, why))


def _name(connection: Connection, command: Command) -> str:
    login = connection.context.get(_LOGIN)
    return command.ext.get(ACCESS_KEY, "") or (login.name if isinstance(login, _Login) else "")
