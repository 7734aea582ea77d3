"""The one path by which users, their rules and teams change: in the catalog, or else locally.

A member with users, teams or topics *publishes* its rows once the catalog lists a second member.
Another member *follows* them as soon as its own are equal, or at once if it has none of the three.
Its state machine then keeps them equal. A member that does not follow changes only its own rows.

A sole broker group thus never depends on the catalog, and a new one cannot replace the users with
none. A member with another key for the secrets does not follow.

All changes write and expect one row, so they are serial. Tools send a change to all members at
once, so a request succeeds if the rows are already as requested. Otherwise it is refused if the
caller's user has changed since it was authorized.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

import msgspec
from msgspec.msgpack import decode, encode

from broker.access.authorizer import is_outdated, principal_of
from broker.access.users import RULES_PREFIX, USER_PREFIX, decode_rules, decode_user
from broker.catalog.service import Catalog, NoOwnerError
from broker.context import BrokerContext
from broker.replicated import users as table
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.catalog_commands import FollowAccess
from broker.replicated.catalog_table import PAGE_BYTES_MAX, read_row, read_rows
from broker.replicated.commands import encode_entry
from broker.replicated.teams import TEAM_PREFIX, decode_team
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.catalog import NO_VERSION, Change, MemberState, Outcome
from dledger.errors import (
    ChangeRefusedError,
    ConfigError,
    DLedgerError,
    FlowControlError,
    InvalidParameterError,
)
from dledger.remoting.commands import Command

PATIENCE_S: Final = 2.0  # for the owner's response, and for a turn among conflicting changes
RETRY_S: Final = 0.05
REVIEW_GAP_S: Final = 0.5
OWN_CHANGE_DELAY_S: Final = 1.0
DELETION_KEPT_MS: Final = 60_000
DELETIONS_MAX: Final = 100
_ROW_OVERHEAD_BYTES: Final = 200  # mostly its version


class _ConflictError(FlowControlError):
    """The catalog's users or teams have changed since they were read."""


class Edit(NamedTuple):
    """The effect of a request.

    Attributes:
        rows: The rows of `access` to store. An empty value deletes one.
        records: The descriptions for the audit log.
        deletion: What is deleted, for `AccessRows.was_deleted`.
    """

    rows: Sequence[tuple[bytes, bytes]] = ()
    records: Sequence[str] = ()
    deletion: str = ""


class _Publication(msgspec.Struct, frozen=True):
    """The digest of the key that encrypts the secrets, and the publisher until it has finished."""

    key_digest: str = ""
    publisher: str = ""


class AccessRows(Service):
    """The writer of users, rules and teams, which also makes this member publish or follow."""

    def __init__(self, context: BrokerContext, catalog: Catalog) -> None:
        self._context = context
        self._catalog = catalog
        self._key_digest = context.authorizer.key_digest if context.authorizer else ""
        self._lock = asyncio.Lock()  # a change is based on the outcome of the previous one
        self._review_wanted = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def obstacle(self) -> str:
        """Why this leader cannot follow the published rows, or ""."""
        return self._catalog.peers.obstacle

    @property
    def is_following(self) -> bool:
        """Whether this member's rows are those of its copy of the catalog."""
        return table.is_following(self._context.store.rows)

    @property
    def takes_copies(self) -> bool:
        """Whether a copied user cannot be one that was deleted from the catalog."""
        prefix = table.SHARED + USER_PREFIX.decode()
        return not (self.is_following and read_rows(self._context.store.rows, prefix))

    def check(self, change: Change) -> None:
        """Check another member's change. A row that cannot be read would stop every replica.

        Raises:
            InvalidParameterError: A row is invalid.
            ChangeRefusedError: The rows are for members with access control, unlike this one.
        """
        found, key = self._publication() or _Publication(), table.PUBLICATION
        try:
            if key in change.values:
                found = decode(change.values[key] or b"", type=_Publication)
            for key, value in change.values.items():
                if key == table.LAST_CHANGE and value:
                    decode(value, type=dict[str, int])
                elif key.startswith(table.SHARED) and value:
                    self._check_row(key.removeprefix(table.SHARED).encode(), value, found)
        except (ValueError, ConfigError) as error:
            raise InvalidParameterError(f"the row {key[:80]!r} is invalid: {error}") from error
        is_ours = {table.PUBLICATION, table.LAST_CHANGE} & change.values.keys() or any(
            each.startswith(table.SHARED) for each in change.values
        )
        if is_ours and found.key_digest and not self._key_digest:  # anyone may have sent it
            raise ChangeRefusedError(
                f"{self._context.config.broker_name} owns the catalog but has no access control: "
                "set its access.credentials, or choose another owner with `dledger catalog move`"
            )

    def _check_row(self, key: bytes, value: bytes, publication: _Publication) -> None:
        kind, name, authorizer = key[:1], key[1:].decode(), self._context.authorizer
        if kind == RULES_PREFIX:
            decode_rules(value)
        elif kind == TEAM_PREFIX:
            decode_team(value)
        elif kind != USER_PREFIX or not (user := decode_user(value)).secrets:
            raise ValueError("expected a user with a secret, its rules or a team")
        elif authorizer and user.is_enabled and self._has_key(publication):
            for secret in user.secrets:
                authorizer.fingerprint(name, secret.sealed)

    def was_deleted(self, deletion: str) -> bool:
        """Return whether a recent `Edit` had this deletion. Tools send it to all members."""
        return self.is_following and deletion in self._recent_deletions()

    async def change(
        self, command: Command, build: Callable[[], Edit], user: str = ""
    ) -> Sequence[str]:
        """Store an edit that is built from the current rows. Return its records if it changed any.

        `build` runs again after each conflict. `user` is the one that it changes, if any. Reachable
        followers have applied the result.

        Raises:
            NoOwnerError: This member follows the catalog, whose owner is down. Nothing changed.
            DLedgerError: As `build` and `Catalog.change`.
        """
        context = self._context
        await context.raft.read_barrier()  # a success without a change needs current rows too
        if self.is_following and user and user == principal_of(command)[0]:
            # The other members must admit the same request before its sender's user changes.
            await asyncio.sleep(OWN_CHANGE_DELAY_S)
        async with self._lock:
            deadline_s = context.clock.monotonic() + PATIENCE_S
            while True:
                try:
                    records = await self._attempt(command, build)
                    break
                except _ConflictError:
                    if context.clock.monotonic() >= deadline_s:
                        raise
                    await asyncio.sleep(RETRY_S)
        await context.raft.apply_barrier()
        return records

    async def _attempt(self, command: Command, build: Callable[[], Edit]) -> Sequence[str]:
        context = self._context
        if self.is_following:
            await self._sync()
        await self._review(may_replace_key=True)
        edit = build()
        rows = table.differences(context.store.rows, dict(edit.rows))
        if not rows:  # perhaps another member has handled the same request
            return ()
        if is_outdated(command):
            raise FlowControlError("your user has changed during the request: try again")
        if self.is_following:
            recent = self._recent_deletions()
            if edit.deletion:
                recent[edit.deletion] = context.clock.wall_ms()
            await self._write(rows, table.LAST_CHANGE, dict([*recent.items()][-DELETIONS_MAX:]))
        else:
            await context.raft.submit(encode_entry(table.ChangeAccess([*rows.items()])))
            await self._review()
        return edit.records

    async def _sync(self) -> None:
        """Sync, or name a silent owner while the client still waits for the response."""
        try:
            await asyncio.wait_for(self._catalog.sync(), PATIENCE_S)
        except TimeoutError:
            raise NoOwnerError(self._catalog.peers.status()) from None

    async def _write(self, rows: Mapping[bytes, bytes], key: str, value: object) -> None:
        """Change the catalog, unless any user or team has changed since the copy's version."""
        values = {table.SHARED + name.decode(): row or None for name, row in rows.items()}
        guards = table.PUBLICATION, table.LAST_CHANGE
        expected = {each: read_row(self._context.store.rows, each).version for each in guards}
        outcome = await self._catalog.change(Change({**values, key: encode(value)}, expected))
        if outcome is Outcome.CONFLICT:
            raise _ConflictError("other changes of users and teams came first: try again")
        if outcome is Outcome.TOO_LARGE:
            raise InvalidParameterError("the change is too large, or the catalog is full")

    def _recent_deletions(self) -> dict[str, int]:
        raw = read_row(self._context.store.rows, table.LAST_CHANGE).value
        since_ms = self._context.clock.wall_ms() - DELETION_KEPT_MS
        found = decode(raw, type=dict[str, int]) if raw else {}
        return {deletion: at_ms for deletion, at_ms in found.items() if at_ms > since_ms}

    # --- publishing and following ---------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Start the leader's task."""
        self._review_wanted.set()
        self._task = self._context.tasks.spawn(self._run(), "catalog-access")

    def on_stopped_serving(self) -> None:
        """Stop the leader's task."""
        if self._task is not None:
            self._task.cancel()
        self._task, self._catalog.peers.obstacle = None, ""

    def close(self) -> None:
        """Stop as after losing the leadership."""
        self.on_stopped_serving()

    def on_applied(self, effects: AppliedEffects) -> None:
        """Compare the rows again."""
        if effects.catalog or effects.settings or effects.topics:
            self._review_wanted.set()

    async def _run(self) -> None:
        while await self._review_wanted.wait():
            self._review_wanted.clear()
            async with self._lock:
                await self._review()
            with self._retried():
                await self._replace_unfollowed()
            await asyncio.sleep(REVIEW_GAP_S)

    async def _replace_unfollowed(self) -> None:
        """As the owner, publish again if every active member states that it cannot follow.

        No change would ever reach the published rows, but each new member would take them.
        """
        peers = self._catalog.peers
        if not (self.obstacle and peers.status().is_owner):
            return
        active = {name for name, state in peers.members().items() if state is MemberState.ACTIVE}
        version = read_row(self._context.store.rows, table.PUBLICATION).version
        statuses = [peers.status(), *(await peers.ask(active)).values()]
        if active <= {it.name for it in statuses if it.keeps_own_users}:
            async with self._lock:
                if version == read_row(self._context.store.rows, table.PUBLICATION).version:
                    await self._publish()

    async def _review(self, *, may_replace_key: bool = False) -> None:
        """Publish or follow if that is possible now."""
        catalog, peers = self._catalog, self._catalog.peers
        with self._retried():
            if self.is_following and not self._has_key(self._publication(), may_replace_key):
                await peers.commit(FollowAccess(NO_VERSION))
            while self._next_step(may_replace_key):
                if catalog.trouble:
                    self._review_wanted.set()
                    return
                await self._sync()  # an outdated copy could be equal by chance
                if step := self._next_step(may_replace_key):
                    await step()

    @contextmanager
    def _retried(self) -> Iterator[None]:
        """Make the task try again after a failure."""
        try:
            yield
        except FATAL_ERRORS:
            raise
        except DLedgerError:
            self._review_wanted.set()

    def _next_step(self, may_replace_key: bool) -> Callable[[], Awaitable[object]] | None:
        context, peers = self._context, self._catalog.peers
        peers.obstacle = ""
        if self.is_following or len(peers.members()) < 2:
            return None
        rows, own, found = context.store.rows, peers.status(), self._publication()
        mine, theirs = table.own_rows(rows), table.shared_rows(rows)
        is_new = not mine and all(map(context.is_system_topic, context.store.topics))
        if found is None or found.publisher:
            is_entitled = found is None or found.publisher == own.name or own.is_owner
            is_current = own.state is MemberState.ACTIVE and not is_new
            return self._publish if is_entitled and is_current else None
        is_equal = mine.keys() == theirs.keys() and all(
            self._is_same(key, value, theirs[key]) for key, value in mine.items()
        )
        if not self._has_key(found, may_replace_key):
            if is_equal and (may_replace_key or not found.key_digest):
                return self._publish
        elif is_equal or is_new:
            version = read_row(rows, table.PUBLICATION).version
            return lambda: peers.commit(FollowAccess(version))
        peers.obstacle = (
            "its access.credentials has another seal_key"
            if found.key_digest and not self._has_key(found)
            else "they differ from those in the catalog"
        )
        return None

    def _is_same(self, key: bytes, one: bytes, other: bytes) -> bool:
        """Return whether two values of a row have the same effect."""
        if one == other:
            return True
        if key.startswith(RULES_PREFIX):
            return {*decode_rules(one)} == {*decode_rules(other)}
        if key.startswith(USER_PREFIX) and (authorizer := self._context.authorizer):
            return authorizer.is_same_user(key[1:].decode(), decode_user(one), decode_user(other))
        return False

    async def _publish(self) -> None:
        """Write this member's rows, or as many of them as fit into one change."""
        rows = self._context.store.rows
        mine, theirs = table.own_rows(rows), table.shared_rows(rows)
        part, size_bytes, publisher = dict[bytes, bytes](), 0, ""
        for key, value in (dict.fromkeys(theirs, b"") | mine).items():
            if value != theirs.get(key):
                size_bytes += len(key) + len(value) + _ROW_OVERHEAD_BYTES
                if part and size_bytes > PAGE_BYTES_MAX // 2:
                    publisher = self._context.config.broker_name
                    break
                part[key] = value
        with suppress(_ConflictError):
            await self._write(part, table.PUBLICATION, _Publication(self._key_digest, publisher))

    def _publication(self) -> _Publication | None:
        raw = read_row(self._context.store.rows, table.PUBLICATION).value
        return decode(raw, type=_Publication) if raw else None

    def _has_key(self, found: _Publication | None, is_changing: bool = False) -> bool:
        """Return whether this member can decrypt the published secrets, or has no need to.

        One without access control admits anyone, so it may only read the rows of those with it.
        """
        is_reader = not (self._key_digest or is_changing)
        return found is not None and (is_reader or self._key_digest == found.key_digest)
