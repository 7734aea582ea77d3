"""The exchange of statuses with the other members. Each request and response carries one.

A higher promise is committed first, and ends the receiver's ownership or take-over. So do a fence,
a retirement and a new generation: a restored owner never continues its epoch. A member without a
catalog commits the first id that it hears. Members of different catalogs refuse each other.

An owner whose data directories were all replaced by older copies begins a new epoch when it meets a
greater copy. If it has written by then, the copies can differ unnoticed until the next take-over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final, cast

from broker.catalog import rules
from broker.catalog.directory import read_directory
from broker.context import BrokerContext
from broker.other_groups import OlderVersionError, OtherGroups
from broker.replicated.catalog_commands import Promise, Step, UpdateCatalog
from broker.replicated.catalog_table import read_local
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.task_health import FATAL_ERRORS
from dledger.catalog import Epoch, MemberState, Status
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, InvalidParameterError
from dledger.group_origin import GroupOrigin
from dledger.remoting.bodies.catalog import Response, StatusRequest
from dledger.remoting.bodies.migration import decode_body

LEVEL: Final = Level.GROUP_FILTERS
TIMEOUT_S: Final = 3.0
LEAD_MS_MAX: Final = (
    1000 * 365 * 86_400_000
)  # of an epoch over the clock, so that others can follow


class Peers:
    """This member's own status, and what it has heard from the others in this term.

    Attributes:
        heard: The latest status of each other member.
        heard_s: When it arrived, on the monotonic clock.
        failures: Why `ask` last left a member out.
        obstacle: Why this leader cannot follow the published users and teams, or "".
        has_listed: Whether a nameserver has listed the broker groups for this process.
    """

    def __init__(self, context: BrokerContext, others: OtherGroups) -> None:
        self._context = context
        self._others = others
        self.heard: dict[str, Status] = {}
        self.heard_s: dict[str, float] = {}
        self.failures: dict[str, str] = {}
        self.obstacle = ""
        self.has_listed = False

    def status(self) -> Status:
        """Return this member's status, as applied on this replica."""
        context, state = self._context, MemberState.ACTIVE
        if context.fence.refuses_sends:
            state = MemberState.FORGOTTEN if context.fence.is_fenced else MemberState.RETIRED
        local = read_local(context.store.rows)
        return Status(
            name=context.config.broker_name,
            level=int(context.store.level),
            state=state,
            catalog_id=local.catalog_id,
            promise=local.promise,
            is_owner=local.is_owner,
            version=local.copy.version,
            keeps_own_users=bool(self.obstacle),
        )

    def generation(self) -> int:
        """Return the time of this member's latest restore or forced switch, or 0."""
        origin = self._context.raft.identity.origin or GroupOrigin()
        return max(origin.restored_ms, origin.switched_ms)

    def members(self) -> rules.Members:
        """Return the members in this member's copy."""
        return rules.read_members(self._context.store.rows)

    async def directory(self) -> rules.Directory:
        """Return what the nameservers state."""
        directory = await read_directory(self._context, self._others)
        self.has_listed |= bool(directory.listed)
        return directory

    def forget_all(self) -> None:
        """Forget what was heard."""
        self.heard.clear()
        self.heard_s.clear()

    async def commit(self, step: Step) -> int:
        """Return the result of a step once it is synced on a majority, or raise like `submit`."""
        return cast("int", await self._context.raft.submit(encode_entry(UpdateCatalog(step))))

    async def promise_own_epoch(self) -> Epoch:
        """Commit a new epoch of this member as its promise, and return it."""
        own = self.status()
        epoch = rules.next_epoch(own, self.generation(), self._context.clock.wall_ms())
        await self.commit(Promise(own.catalog_id, epoch, epoch.time_ms))
        return epoch

    async def hear(self, other: Status) -> None:
        """Record another member's status, and commit its promise if that is higher."""
        if other.promise.time_ms > self._context.clock.wall_ms() + LEAD_MS_MAX:
            raise InvalidParameterError(
                f"the epoch {other.promise.time_ms} is too far in the future"
            )
        own = self.status()
        self.heard[other.name], self.heard_s[other.name] = other, self._context.clock.monotonic()
        if own.level >= LEVEL and rules.is_news(own, other):
            await self.commit(
                Promise(other.catalog_id, other.promise, self._context.clock.wall_ms())
            )
        elif own.is_owner and other.version > own.version and not rules.is_foreign(own, other):
            await self.promise_own_epoch()  # its files were replaced by older ones

    async def call(
        self, name: str, code: Code, request: StatusRequest, wait_s: float = 0.0
    ) -> Response:
        """Send a request once, and hear the response's status. Raises like `OtherGroups.call`."""
        body = await self._others.call(name, code, request, timeout_s=wait_s + TIMEOUT_S)
        response = decode_body(body, Response)
        await self.hear(response.status)
        return response

    async def ask(self, names: Collection[str]) -> dict[str, Status]:
        """Exchange statuses with the other members among `names`. Leave out the silent ones."""
        others = sorted({*names} - {self._context.config.broker_name})
        found = await asyncio.gather(*map(self._ask, others))
        return {status.name: status for status in found if status is not None}

    async def _ask(self, name: str) -> Status | None:
        for _ in range(2):  # the first attempt may go to a former leader
            try:
                request = StatusRequest(self.status())
                return (await self.call(name, Code.CATALOG_STATUS, request)).status
            except OlderVersionError:
                return Status(name=name)
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                self.failures[name] = str(error)
        return None
