"""The switch of all broker groups of a cluster plan to other sites. It needs no nameserver."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

from broker.backup.files import moment_text
from broker.cluster.plan import ClusterPlan
from cli.errors import UsageError
from cli.operations.losses import cluster_line
from dledger.client.admin.client import AsyncAdmin
from dledger.client.admin.sites import (
    UNREACHED_LEADER_REMEDY,
    SwitchResult,
    choose_survivors,
    short_majority,
    why_no_survivors,
)
from dledger.errors import ChangeRefusedError, DLedgerError
from dledger.remoting.bodies.sites import LEADERLESS_MIN_S, ReplicaState

_SWITCH_BACK_PAGE: Final = "docs/operations/sites.md#if-the-new-site-is-lost-too"


class SiteSwitch:
    """One switch.

    Attributes:
        sites: The sites whose replicas are to vote.
        target: Their names as text.
        cluster: The line that names the cluster.
    """

    def __init__(self, plan: ClusterPlan, sites: Sequence[str]) -> None:
        """Select the replicas of the sites.

        Raises:
            UsageError: A site is unknown, or a broker group has no replica in any of them.
        """
        replicas = list(plan.replicas())
        known = sorted({each.site for each in replicas} - {""})
        if not known:
            raise UsageError(
                "the cluster plan has no sites: set `site` for each replica, as in "
                "docs/operations/sites.md#plan-the-sites"
            )
        if unknown := [site for site in sites if site not in known]:
            raise UsageError(
                f"the cluster plan has no replica in site {unknown[0]!r}: its sites are "
                f"{', '.join(known)}"
            )
        self.sites = list(dict.fromkeys(sites))
        self.target = ", ".join(self.sites)
        self._nameservers = plan.nameserver_addresses or ";".join(
            plan.config(replicas[0]).nameservers
        )
        self.cluster = cluster_line(plan.cluster_name, self._nameservers)
        self._addresses: dict[str, dict[str, str]] = {}
        self._active: dict[str, list[str]] = {}
        for each in replicas:
            self._addresses.setdefault(each.broker_name, {})[each.id] = each.address
            if each.site in sites:
                self._active.setdefault(each.broker_name, []).append(each.id)
        if absent := [name for name in self._addresses if name not in self._active]:
            raise UsageError(
                f"{', '.join(absent)} has no replica in {self.target}: add one with `dledger "
                "broker-group add-replica`, or name a further site"
            )

    async def preview(self, *, supersede: bool) -> list[str]:
        """Return the lines that describe what a forced switch would do now."""
        async with AsyncAdmin(nameserver=self._nameservers) as admin:

            async def describe(name: str) -> list[str]:
                try:
                    states = await admin.sites().states(name, self._addresses[name])
                except DLedgerError as error:
                    return [f"warning: {name} cannot be checked: {error}"]
                return list(describe_force(name, self._active[name], states, supersede=supersede))

            found = await asyncio.gather(*map(describe, self._addresses))
        return [line for lines in found for line in lines]

    async def run(
        self,
        *,
        force: bool,
        supersede_since_ms: int | None,
        allow_early_deletion: bool,
        timeout_s: float,
        report: Callable[[str], None],
    ) -> dict[str, SwitchResult | DLedgerError]:
        """Switch all broker groups concurrently, and return the result or the error of each."""
        async with AsyncAdmin(nameserver=self._nameservers) as admin:

            async def switch(name: str) -> SwitchResult | DLedgerError:
                try:
                    result = await admin.sites().switch(
                        name,
                        self._addresses[name],
                        self._active[name],
                        force=force,
                        supersede_since_ms=supersede_since_ms,
                        allow_early_deletion=allow_early_deletion,
                        timeout_s=timeout_s,
                        report=lambda text: report(text if name in text else f"{name}: {text}"),
                    )
                    states = await admin.sites().states(name, self._addresses[name])
                except DLedgerError as error:
                    return error
                leader = states.get(result.leader)
                if leader is not None and (later := _later_replicas(leader, states)):
                    return ChangeRefusedError(_overruled_text(result.leader, later))
                return result

            outcomes = await asyncio.gather(*map(switch, self._addresses))
        return dict(zip(self._addresses, outcomes, strict=True))


def describe_force(
    name: str,
    active: Collection[str],
    states: Mapping[str, ReplicaState],
    *,
    supersede: bool = False,
) -> Iterator[str]:
    """Yield what a forced switch would do in one broker group, and any warnings. No I/O.

    Args:
        name: The broker group.
        active: Its replicas that are to vote.
        states: The state of each of its replicas that responds, in any site.
        supersede: Whether a missed forced switch is to be overruled too.
    """
    own = [states[each] for each in active if each in states]
    if not own:
        yield f"warning: {name} cannot switch: none of {', '.join(active)} responds"
        return
    newest = max(state.origin.switched_ms for state in own)
    current = [state for state in own if state.origin.switched_ms == newest]
    leaders = [state for state in states.values() if state.is_serving]
    leader = next((state for state in leaders if state.origin.switched_ms == newest), None)
    # A standby holds no elections, so it names its last leader however long that is silent.
    is_followed = any(it.leader_address and it.leaderless_s < LEADERLESS_MIN_S for it in current)
    if is_followed and leader is not None:
        yield from _describe_leader(leader, active, states, supersede=supersede)
        return
    if is_followed and states.keys() <= {*active}:
        yield (
            f"warning: {name} has just had a leader, which does not respond here. If it still "
            f"leads, this switch fails: {UNREACHED_LEADER_REMEDY}"
        )
    survivors = choose_survivors(own)
    if not survivors:
        yield f"warning: {name} cannot switch: {why_no_survivors(own)}"
        return
    voters = ", ".join(sorted(state.replica_id for state in survivors))
    yield f"{name} will continue from the log of {survivors[0].replica_id}; voters: {voters}"
    if (last_ms := survivors[0].last_time_ms) is not None:
        yield f"{name} will lose everything after {moment_text(last_ms)}"
    if not survivors[0].has_bases:
        yield (
            f"warning: {name} is below feature level 5, so new messages get the offsets of lost "
            "ones. Stop all consumers first, and move back those that store their own offsets"
        )
    if short := short_majority(survivors):
        yield (
            f"warning: the disks of {', '.join(short)} are short, so {name} would delete its "
            "oldest messages early. Free space there, or pass --allow-early-deletion"
        )
    for leader in leaders:
        yield (
            f"warning: {leader.replica_id} still responds as the leader of {name}. What it "
            "acknowledges is lost: stop it, or reconnect the sites and switch without --force"
        )
    if others := [each for each in states if each not in active and not leaders]:
        yield (
            f"warning: {', '.join(others)} of {name} still responds, and may have newer messages. "
            "If a majority of the voters can be started, do that and switch without --force"
        )
    if 2 * len(own) <= len(active):
        silent = ", ".join(each for each in active if each not in states)
        yield (
            f"warning: only {len(own)} of the {len(active)} replicas of {name} that are to vote "
            f"respond. Newer messages on {silent} would be lost: start them first if you can"
        )


def _describe_leader(
    leader: ReplicaState,
    active: Collection[str],
    states: Mapping[str, ReplicaState],
    *,
    supersede: bool,
) -> Iterator[str]:
    """Yield what a forced switch would do in a broker group that has a leader."""
    name, later = leader.broker_name, _later_replicas(leader, states)
    if supersede:
        yield (
            f"{name} will keep the whole log of its leader. It will "
            "lose everything that was stored after a forced switch which that leader has missed"
        )
        if later:
            yield (
                f"warning: {later} of {name} still responds, and has that forced switch. What it "
                "acknowledges is lost: stop it, or reconnect the sites and switch without --force"
            )
        return
    yield f"{name} has a leader: force is used only if it loses that leader during the switch"
    if later:
        yield f"warning: {_overruled_text(leader.replica_id, later)}"
        return
    others = [each.id for each in leader.configuration.members if each.id not in active]
    if silent := [each for each in others if each not in states]:
        yield (
            f"warning: no response from {', '.join(silent)}. If a switch was forced to them "
            "without that leader, they take over again when they return. To prevent that, pass "
            f"--supersede TIME: see {_SWITCH_BACK_PAGE}"
        )


def _later_replicas(leader: ReplicaState, states: Mapping[str, ReplicaState]) -> str:
    """Return the replicas that know of a later forced switch than a leader does, as text."""
    own = leader.origin
    return ", ".join(
        name
        for name, state in states.items()
        if state.origin.switched_ms > own.switched_ms and not own.conflict(state.origin)
    )


def _overruled_text(leader: str, later: str) -> str:
    return (
        f"the leader {leader} has missed a forced switch to {later}, so what it acknowledges is "
        "lost. Reconnect the sites and switch again, or pass --force --supersede TIME to lose "
        "what was stored after that switch instead"
    )
