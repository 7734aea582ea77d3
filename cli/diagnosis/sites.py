"""The health checks of standbys, switches and the loss of a site. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from cli.diagnosis.checks import STANDBY_LAG_MAX_S, Observation, best_informed
from dledger.findings import Finding, Kind, Level
from dledger.raft.membership import HOW_TO_REBUILD


class _Group:
    """The replicas of a broker group, with the roles that the best informed of them reports."""

    def __init__(self, name: str, members: Sequence[Observation]) -> None:
        informed = best_informed(members)
        self.name = name
        self.members = members
        self.roles = informed.roles
        self.has_leader = informed.serves
        self.doubts_offsets = (informed.table or {}).get("offsetsDoubted") == "true"
        self.sites = {each.name: each.site for each in members}
        self.copying = {
            each.name for each in members if (each.table or {}).get("raftLogUsable") == "false"
        }.intersection(self.roles.standbys)
        responding = {each.name for each in members if each.is_responding} - self.copying
        # A standby that the leader cannot reach gets no new messages.
        self.available = responding - {
            n for n, it in self.roles.lags.items() if not it.is_connected
        }

    def left(self, names: Collection[str], lost_site: str) -> list[str]:
        """Return those of some replicas that are available and outside a site."""
        return [n for n in names if n in self.available and self.sites.get(n) != lost_site]

    def sites_of(self, names: Collection[str]) -> list[str]:
        return sorted({self.sites.get(name, "") for name in names} - {""})


def site_findings(
    replicas: Sequence[Observation],
    nameserver_sites: Mapping[str, str],
    responding: Collection[str],
) -> Iterator[Finding]:
    """Yield the findings about sites. A cluster without sites and standbys has none.

    Args:
        replicas: The status of every known replica.
        nameserver_sites: The site of each nameserver by address. Empty without a cluster plan.
        responding: The addresses of the nameservers that respond.
    """
    names = sorted({each.group for each in replicas if each.table is not None})
    groups = [_Group(name, [each for each in replicas if each.group == name]) for name in names]
    for group in groups:
        yield from _standbys(group)
        if holders := [it.name for it in group.members if it.number("unsettledExportBytes")]:
            text = f"{group.name}: messages that a forced switch lost were neither sent again nor "
            text += f"discarded; they are in the exports of {', '.join(holders)}"
            yield Finding(kind=Kind.LOST_MESSAGES, level=Level.WARNING, text=text)
    for each in replicas:
        if not (size := (each.table or {}).get("unsettledExportBytes", "0")).isdecimal():
            text = f"{each.name}: whether its exports hold lost messages is {size}"
            yield Finding(kind=Kind.LOST_MESSAGES, level=Level.WARNING, text=text)
    yield from _switches(groups)
    if doubting := [group.name for group in groups if group.doubts_offsets]:
        yield Finding(
            kind=Kind.DOUBTED_OFFSETS,
            level=Level.WARNING,
            text=f"{', '.join(doubting)}: after a forced switch below feature level 5, "
            "consumers that store their own offsets can skip messages",
        )
    if groups and all(group.has_leader for group in groups):
        sites = {each.site for each in replicas} | set(nameserver_sites.values())
        for site in sorted(sites - {""}):
            others = [each for each in responding if nameserver_sites.get(each) != site]
            yield _loss(site, groups, bool(others) if nameserver_sites else None)


def _standbys(group: _Group) -> Iterator[Finding]:
    found = [
        _missed_switch(each)
        for each in group.members
        if each.table and each.roles.switched_ms < group.roles.switched_ms
    ]
    lags = group.roles.lags
    for name, lag in lags.items():
        if not lag.is_connected:
            found.append((Level.WARNING, f"standby {name} is disconnected; lag: {lag.amount}"))
        elif lag.seconds is None or name in group.copying:
            found.append((Level.WARNING, f"standby {name} has yet to copy the leader's log"))
        elif lag.seconds > STANDBY_LAG_MAX_S:
            found.append((Level.WARNING, f"standby {name} is behind by {lag.amount}"))
    if lags and not found:
        worst = max(lags.values(), key=lambda lag: (lag.seconds or 0, lag.size_bytes or 0))
        found.append((Level.GOOD, f"all standbys are connected; largest lag: {worst.amount}"))
    for level, text in found:
        yield Finding(kind=Kind.STANDBY, level=level, text=f"{group.name}: {text}")


def _missed_switch(replica: Observation) -> tuple[Level, str]:
    text = f"{replica.name} has missed a forced switch"
    if replica.serves:
        return Level.PROBLEM, f"{text}: what it acknowledges as leader is lost"
    return Level.WARNING, f"{text}: if it does not rejoin by itself, {HOW_TO_REBUILD}"


def _switches(groups: Sequence[_Group]) -> Iterator[Finding]:
    texts, is_site_lost = [], False
    for group in groups:
        roles = group.roles
        voters = group.available.intersection(roles.voters)
        standby_sites = group.sites_of(group.available.intersection(roles.standbys))
        if roles.leaving:
            texts.append(
                f"{group.name}: a switch is in progress; still to become standbys: "
                + ", ".join(roles.leaving)
            )
        elif standby_sites and not group.has_leader and 2 * len(voters) <= len(roles.voters):
            is_site_lost = True
            text = f"{group.name}: its standbys in {', '.join(standby_sites)} respond; if the "
            text += "voters are lost, force a switch"
            yield Finding(kind=Kind.LOST_SITE, level=Level.WARNING, text=text)
    voting = {site: each.name for each in groups for site in each.sites_of(each.roles.voters)}
    standing = {site: each.name for each in groups for site in each.sites_of(each.roles.standbys)}
    if not (texts or is_site_lost) and (mixed := sorted(voting.keys() & standing.keys())):
        site = mixed[0]
        texts.append(
            f"a switch is incomplete: {site} has voters of {voting[site]}, but standbys of "
            f"{standing[site]}"
        )
    for text in texts:
        yield Finding(kind=Kind.SWITCH, level=Level.WARNING, text=text)


def _loss(site: str, groups: Sequence[_Group], keeps_nameserver: bool | None) -> Finding:
    """Say whether the servers that are available now would survive the loss of a site."""
    lost, forced = [], []
    for group in groups:
        voters = group.roles.voters
        if not group.left((*voters, *group.roles.standbys), site):
            lost.append(group.name)
        elif 2 * len(group.left(voters, site)) <= len(voters):
            forced.append(group.name)
    lacking = [f"no replica of {', '.join(lost)}"] if lost else []
    if keeps_nameserver is False:
        lacking.append("no nameserver")
    if lacking:
        text = f"the cluster does not survive the loss of {site}: {' and '.join(lacking)} "
        text += "is available in another site"
        return Finding(kind=Kind.SITES, level=Level.WARNING, text=text)
    how = f"after a forced switch of {', '.join(forced)}" if forced else "by itself"
    text = f"the cluster survives the loss of {site} {how}"
    if keeps_nameserver is None:
        text += ", if another site has a nameserver"
    return Finding(kind=Kind.SITES, level=Level.GOOD, text=text)
