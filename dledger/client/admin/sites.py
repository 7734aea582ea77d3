"""Planned and forced switches of a broker group between sites.

The replicas are addressed directly, because nameservers know neither standbys nor a lost site.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Final

from dledger.arguments import checked_methods
from dledger.client.cluster.session import ClientSession
from dledger.codes import EXT_GENERATIONS, EXT_NO_FORWARD, RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    ChangeRefusedError,
    ConnectFailedError,
    DLedgerError,
    InvalidParameterError,
    NotAdmittedError,
    RequestTimeoutError,
)
from dledger.group_origin import decode_generations
from dledger.remoting.bodies.exports import ExportPage, ExportRange, Exports, Span
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.sites import (
    LEADERLESS_MIN_S,
    ForceSwitch,
    KeptLog,
    ReplicaState,
    SupersedeSwitch,
    SwitchSite,
)
from dledger.remoting.error_responses import response_error

SWITCH_TIMEOUT_S: Final = 600.0
UNREACHED_LEADER_REMEDY: Final = (
    "switch from a host that reaches it, or else stop each voter or block its Raft port, and force "
    "the switch"
)
_STATE_TIMEOUT_S: Final = 2.0
_CHANGE_TIMEOUT_S: Final = 8.0
_SUPERSEDE_TIMEOUT_S: Final = 60.0  # the leader searches every queue
_POLL_S: Final = 0.2
# How long a switch goes on while it is refused, or finds no leader.
_PATIENCE_S: Final = 15.0


@dataclass(frozen=True, kw_only=True)
class SwitchResult:
    """The outcome of a switch in one broker group.

    Attributes:
        broker_name: The broker group.
        leader: Its leader.
        voters: The replicas that vote now. An active replica that is down votes once it is back.
        kept: After a forced switch, the end of the log that was kept. None if no force was needed,
            or if its response was lost.
        is_forced: Whether force was used, so that messages may be lost.
        has_superseded: Whether any earlier forced switch that it had missed is now overruled.
        has_changed: False if these replicas were the voters already, and nothing was done.
    """

    broker_name: str
    leader: str
    voters: tuple[str, ...]
    kept: KeptLog | None = None
    is_forced: bool = False
    has_superseded: bool = False
    has_changed: bool = True


def choose_survivors(states: Iterable[ReplicaState]) -> list[ReplicaState]:
    """Return the most advanced replica, followed by those whose logs it covers. No I/O."""
    usable = [state for state in states if state.origin.can_continue_from(state.position)]
    usable.sort(key=lambda state: (state.origin.generation, state.position), reverse=True)
    return usable[:1] + [state for state in usable[1:] if _can_follow(state, usable[0])]


def why_no_survivors(states: Collection[ReplicaState]) -> str:
    """Return why `choose_survivors` finds none among some replicas. No I/O."""
    names = ", ".join(sorted(state.replica_id for state in states))
    if any(state.position.is_usable for state in states):
        return (
            f"{names} have followed no leader since their restore: start the voters, or restore "
            "again with a cluster plan that has only these replicas"
        )
    return f"{names} have yet to copy the log"


def short_majority(survivors: Collection[ReplicaState]) -> list[str]:
    """Return the replicas with short disks, if no majority of the new voters has room. No I/O."""
    short = sorted(state.replica_id for state in survivors if state.deletes_early)
    return short if 2 * len(short) >= len(survivors) else []


def _can_follow(state: ReplicaState, chosen: ReplicaState) -> bool:
    if chosen.origin.conflict(state.origin) or not chosen.position.covers(state.position):
        return False
    missed = chosen.origin.switches_apart(state.origin)
    return all(switch.kept.covers(state.position) for switch in missed)


def _unfollowed(states: Collection[ReplicaState]) -> str | None:
    """Return the replica that alone has the uncommitted entries of a forced switch, if any."""
    match [state for state in states if state.position.term > state.origin.kept_term >= 0]:
        case [only] if only.position.commit_index <= only.origin.switches[-1].kept.index:
            return only.replica_id
    return None


@checked_methods
class Sites:
    """Interface for switching broker groups between sites, from `AsyncAdmin.sites`."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    async def generations(self) -> dict[str, tuple[int, int]]:
        """Return when each broker group was last restored and last switched by force.

        The times are in ms since the epoch, or 0. Offsets from before them may name other messages.
        """
        response = await self._session.request_nameserver(RequestCode.GET_BROKER_CLUSTER_INFO)
        found = decode_generations(response.ext.get(EXT_GENERATIONS))
        return {name: (each.restored_ms, each.switched_ms) for name, each in found.items()}

    async def states(
        self, broker_name: str, addresses: Mapping[str, str]
    ) -> dict[str, ReplicaState]:
        """Return the state of each replica that responds.

        Args:
            broker_name: The broker group.
            addresses: The address for clients of each replica to ask, by replica ID.

        Raises:
            DLedgerError: No replica responds, and one has refused the request or the user.
        """
        refusals: list[DLedgerError] = []

        async def ask(address: str) -> ReplicaState | None:
            try:
                code = RequestCode.GET_REPLICA_STATE
                body = await _call(self._session, address, code, None, _STATE_TIMEOUT_S)
                return decode_body(body, ReplicaState)
            except DLedgerError as error:
                if (
                    isinstance(error, NotAdmittedError | BrokerResponseError)
                    and not error.retryable
                ):
                    refusals.append(error)
                return None

        found = zip(addresses, await asyncio.gather(*map(ask, addresses.values())), strict=True)
        states = {
            name: state
            for name, state in found
            if state is not None and (state.broker_name, state.replica_id) == (broker_name, name)
        }
        if refusals and not states:
            raise refusals[0]
        return states

    async def switch(
        self,
        broker_name: str,
        addresses: Mapping[str, str],
        active: Collection[str],
        *,
        force: bool = False,
        supersede_since_ms: int | None = None,
        allow_early_deletion: bool = False,
        timeout_s: float = SWITCH_TIMEOUT_S,
        report: Callable[[str], None] | None = None,
    ) -> SwitchResult:
        """Make some replicas the voters of a broker group, and all others its standbys.

        Repeat the call after an interruption or an error. It is idempotent, except that superseding
        takes the consumers back each time.

        Args:
            broker_name: The broker group.
            addresses: The address for clients of each of its replicas, by replica ID.
            active: The replicas that are to vote, usually those of one site.
            force: If these replicas have no leader, continue from the most advanced of them. That
                loses what only the other replicas have. With a leader, force is not used.
            supersede_since_ms: With `force`, also overrule an earlier forced switch which these
                replicas have missed, and lose what was stored after it. Give the time of the last
                entry that it kept. A leader whose clock is before that time refuses.
            allow_early_deletion: Use force even if the disks of these replicas are so short that
                they will delete messages before their retention ends.
            timeout_s: How long to wait. A planned switch that has begun continues by itself.
            report: Receives a line whenever the progress changes.

        Raises:
            InvalidParameterError: `active` is empty or names a replica without an address, or
                `supersede_since_ms` is set without `force`.
            BrokerResponseError: The switch was refused.
            ChangeRefusedError: The disks are too short for a forced switch. Nothing has changed.
            ConnectFailedError: These replicas follow a leader that this client cannot reach.
            RequestTimeoutError: The switch has not ended in time, or there is no leader.
        """
        if not active or not addresses.keys() >= {*active}:
            raise InvalidParameterError(
                f"invalid active replicas {sorted(active)}: expected some of {sorted(addresses)}"
            )
        if supersede_since_ms is not None and not force:
            raise InvalidParameterError("supersede_since_ms requires force")
        switch = _Switch(
            self,
            self._session,
            broker_name,
            addresses,
            sorted({*active}),
            may_force=force,
            supersede_since_ms=supersede_since_ms,
            allows_early_deletion=allow_early_deletion,
        )
        return await switch.run(timeout_s, report or (lambda _text: None))

    async def exports(self, address: str) -> Exports:
        """Return what the replica at an address has exported after forced switches."""
        body = await _call(self._session, address, RequestCode.GET_EXPORTS, None)
        return decode_body(body, Exports)

    async def read_export(
        self, address: str, name: str, start: int, stop: int
    ) -> tuple[list[tuple[bytes, Span]], int]:
        """Return the first lines in a range of an exported file, with their spans, and their end.

        Lines are left out if the replica's log has their messages.
        """
        request = ExportRange(name, start, stop)
        body = await _call(self._session, address, RequestCode.READ_EXPORT, request)
        page = decode_body(body, ExportPage)
        return [*zip(zlib.decompress(page.lines).splitlines(), page.spans, strict=True)], page.end

    async def settle_export(
        self, address: str, name: str, start: int, stop: int, *, is_discarded: bool = False
    ) -> None:
        """Record that the lines between two bytes of an exported file were sent or discarded."""
        request = ExportRange(name, start, stop, is_discarded)
        await _call(self._session, address, RequestCode.SETTLE_EXPORT, request)

    async def trust_offsets(self) -> list[str]:
        """End the doubt about offsets that a forced switch leaves below feature level 5.

        Call this only once every consumer has run again. From that level on, it has no effect.

        Returns:
            The broker groups that doubted offsets until now.

        Raises:
            PartlyDoneError: Some broker groups have failed or are down.
            DLedgerError: All have failed.
        """

        async def trust(broker_name: str) -> bool:
            response = await self._session.call_leader(broker_name, RequestCode.TRUST_OFFSETS)
            return decode_body(response.body, bool)

        changed = await self._session.change_groups(trust)
        return sorted(name for name, was_doubted in changed.items() if was_doubted)


class _StalledError(RequestTimeoutError):
    """A switch cannot go on at the moment."""


class _Switch:
    """One call of `Sites.switch`. Each round derives the next step from the replicas' states."""

    def __init__(
        self,
        sites: Sites,
        session: ClientSession,
        broker_name: str,
        addresses: Mapping[str, str],
        active: list[str],
        *,
        may_force: bool,
        supersede_since_ms: int | None,
        allows_early_deletion: bool,
    ) -> None:
        self._sites = sites
        self._session = session
        self._name = broker_name
        self._addresses = addresses
        self._active = active
        self._may_force = may_force
        self._supersede_since_ms = supersede_since_ms
        self._allows_early_deletion = allows_early_deletion
        self._is_forced = False
        self._has_waited = False
        self._superseded_ms: int | None = None  # the generation that a request may have superseded
        self._kept: KeptLog | None = None

    async def run(self, timeout_s: float, report: Callable[[str], None]) -> SwitchResult:
        loop = asyncio.get_running_loop()
        deadline, reported = loop.time() + timeout_s, ""
        stalled_until = loop.time() + _PATIENCE_S
        while True:
            try:
                outcome = await self._step()
                stalled_until = loop.time() + _PATIENCE_S
            except NotAdmittedError, ChangeRefusedError:
                raise
            except DLedgerError as error:
                if loop.time() >= min(deadline, stalled_until):
                    raise
                outcome = getattr(error, "remark", "") or str(error)
            if isinstance(outcome, SwitchResult):
                return outcome
            if outcome != reported:
                report(reported := outcome)
            if loop.time() >= deadline:
                raise RequestTimeoutError(
                    f"the switch of {self._name} has not ended within {timeout_s:g} s: {outcome}"
                )
            await asyncio.sleep(_POLL_S)

    async def _step(self) -> SwitchResult | str:
        """Take the next step. Return the result, or what the switch waits for."""
        addresses = {name: self._addresses[name] for name in self._active}
        states = await self._sites.states(self._name, addresses)
        if not states:
            raise _StalledError(f"none of {', '.join(self._active)} responds")
        newest = max(state.origin.switched_ms for state in states.values())
        current = [state for state in states.values() if state.origin.switched_ms == newest]
        nearest = min(current, key=lambda state: (not state.is_serving, state.leaderless_s))
        if nearest.leaderless_s < LEADERLESS_MIN_S:
            outcome = await self._follow(nearest, states.keys())
            if isinstance(outcome, str):
                self._check_damage(current)
            # A leader that still serves in that generation shows that the request had no effect.
            is_due = isinstance(outcome, SwitchResult) and self._superseded_ms in (None, newest)
            if is_due and self._supersede_since_ms is not None:
                return await self._supersede(nearest, self._supersede_since_ms)
            return outcome
        self._check_damage(current)
        if not self._may_force or self._is_forced or self._superseded_ms is not None:
            remedy = "" if self._may_force else "; if the voters are lost, force the switch"
            raise _StalledError(
                f"{', '.join(sorted(states))} know no leader of {self._name}{remedy}"
            )
        return await self._force(self._survivors(states))

    def _check_damage(self, states: Collection[ReplicaState]) -> None:
        """Raise if the new voters of a forced switch may be waiting for a damaged entry."""
        chosen = self._kept.replica_id if self._kept else _unfollowed(states)
        if any(state.is_damaged and state.replica_id == chosen for state in states):
            raise _StalledError(
                f"the log of {chosen} is damaged, and no peer has repaired it: stop that replica, "
                "and force the switch again"
            )

    async def _follow(self, state: ReplicaState, running: Set[str]) -> SwitchResult | str:
        """Begin a planned switch at the leader that a replica knows, or report its progress."""
        members = state.configuration.members
        active = {member.id for member in members if not member.is_standby}
        wanted = {*self._active}
        if self._may_force:  # an earlier call may have used force, which ignores other replicas
            wanted &= {member.id for member in members}
            running = running & wanted
        if active != wanted and not self._is_forced:
            if not state.leader_address:
                raise _StalledError(f"waiting for a leader of {self._name}")
            self._has_waited = True
            await self._begin(state)
            return f"{self._name} is switching to {', '.join(self._active)}"
        voters = tuple(member.id for member in members if member.is_voter)
        # After a forced switch, a replica that has to copy the log again is not worth waiting for.
        is_complete = {*voters} <= active and (self._is_forced or running <= {*voters})
        if state.is_serving and state.configuration.is_settled and is_complete:
            return SwitchResult(
                broker_name=self._name,
                leader=state.replica_id,
                voters=voters,
                kept=self._kept,
                is_forced=self._is_forced,
                has_superseded=self._superseded_ms is not None,
                has_changed=self._has_waited or self._is_forced or self._superseded_ms is not None,
            )
        self._has_waited = True
        return f"the voters of {self._name} are {', '.join(voters)}"

    async def _begin(self, state: ReplicaState) -> None:
        """Ask the leader that a replica follows to begin a planned switch."""
        request = SwitchSite(self._active)
        try:
            await _call(self._session, state.leader_address, RequestCode.SWITCH_SITE, request)
        except NotAdmittedError:
            raise
        except ConnectFailedError as error:
            raise ConnectFailedError(
                f"{error}; that leader of {self._name} is still followed: {UNREACHED_LEADER_REMEDY}"
            ) from error

    def _survivors(self, states: Mapping[str, ReplicaState]) -> list[ReplicaState]:
        survivors = choose_survivors(states.values())
        if not survivors:
            raise _StalledError(why_no_survivors(states.values()))
        if (short := short_majority(survivors)) and not self._allows_early_deletion:
            raise ChangeRefusedError(
                f"the disks of {', '.join(short)} are short, so {self._name} would delete its "
                "oldest messages early: free space there, or allow early deletion"
            )
        return survivors

    async def _force(self, survivors: Sequence[ReplicaState]) -> str:
        """Continue from the log of the first replica, with all of them as voters."""
        chosen = survivors[0]
        members = {member.id for member in chosen.configuration.members}
        request = ForceSwitch(
            [name for name in self._active if name in members],
            [each.replica_id for each in survivors if each.replica_id in members],
            chosen.position,
        )
        address = self._addresses[chosen.replica_id]
        # After an unknown outcome, a second attempt could drop what the first has acknowledged.
        self._is_forced = True
        try:
            body = await _call(self._session, address, RequestCode.FORCE_SWITCH, request)
        except DLedgerError as error:
            self._is_forced = not error.definite
            raise
        self._kept = decode_body(body, KeptLog)
        return f"{self._name} continues from the log of {chosen.replica_id}"

    async def _supersede(self, leader: ReplicaState, since_ms: int) -> str:
        address, code = self._addresses[leader.replica_id], RequestCode.SUPERSEDE_SWITCH
        request = SupersedeSwitch(leader.origin.switched_ms, since_ms)
        before, self._superseded_ms = self._superseded_ms, request.switched_ms
        try:
            await _call(self._session, address, code, request, _SUPERSEDE_TIMEOUT_S)
        except DLedgerError as error:
            if error.definite:
                self._superseded_ms = before
            raise
        return f"{self._name} begins a new generation"


async def _call(
    session: ClientSession,
    address: str,
    code: RequestCode,
    request: object,
    timeout_s: float = _CHANGE_TIMEOUT_S,
) -> bytes:
    ext = {EXT_NO_FORWARD: "1"}
    response = await session.remoting.request(address, code, ext, encode_body(request), timeout_s)
    if response.code != ResponseCode.SUCCESS:
        raise response_error(response, address)
    return response.body
