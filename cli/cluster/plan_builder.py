"""Creation of a cluster plan from a list of hosts or from a running cluster.

A cluster plan is the file (`dledger.toml`) that assigns nameservers and replicas to hosts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

from broker.cluster.plan import DEFAULT_DATA_DIRECTORY
from broker.config import BrokerConfig, check_site
from cli.cluster import probe
from cli.cluster.layout import (
    DEFAULT_CLUSTER_NAME,
    DEFAULT_PORT_BASE,
    NAMESERVERS_MAX,
    REPLICA_COUNTS,
    GroupLayout,
    ReplicaPorts,
    check_counts,
    group_layout,
    nameserver_layouts,
    without_nones,
)
from cli.cluster.status import GroupStatus, discover, query_cluster, with_members
from cli.errors import CommandError, UsageError
from dledger.codes import RequestCode
from dledger.config import flatten_config, load_config, render_toml
from dledger.net.addresses import join_address, plain_host, split_address
from dledger.raft.member_configuration import MEMBERS_MAX
from dledger.remoting.bodies.membership import decode_group_configuration

# Ports of the first replica on a host. Each further replica adds PORT_STEP.
CLIENT_PORT, RAFT_PORT, METRICS_PORT, GRPC_PORT = 10_911, 10_912, 10_913, 8081
PORT_STEP = 10

# `cluster init` compares an existing plan with the generated text, including this comment.
_HEAD = """\
# Who lives where in this cluster. The same file belongs on every host, where
#     dledger cluster start          (or `dledger service install`, for systemd)
# starts what lives there. Keys of broker.toml may be added: under [broker] for all replicas,
# in a group for that group, at a replica for it alone.

"""


@dataclass(frozen=True, kw_only=True)
class PlanSpec:
    """The requested shape of a new cluster.

    Attributes:
        hosts: Host names or addresses, without ports.
        groups: The number of broker groups. Default: enough to give each host a replica.
        replicas: Replicas per broker group. Default: 3, or 1 on a single host.
        nameservers: The number of nameservers. Default: one on each of `nameserver_hosts`, or
            else on each of the first three hosts.
        nameserver_hosts: The nameservers' hosts, if they differ from the brokers'.
        sites: The site of each host, if the plan has sites. The counts above then refer to the
            voters, except for the nameservers.
        standby_sites: The sites whose replicas are standbys.
        standbys: Standbys per broker group in each of these sites. Default: as many as voters, if
            the site has enough hosts.
    """

    hosts: Sequence[str]
    groups: int | None = None
    replicas: int | None = None
    nameservers: int | None = None
    nameserver_hosts: Sequence[str] = ()
    cluster_name: str = DEFAULT_CLUSTER_NAME
    data_directory: str = str(DEFAULT_DATA_DIRECTORY)
    settings: Mapping[str, Any] = field(default_factory=dict)
    sites: Mapping[str, str] = field(default_factory=dict)
    standby_sites: Sequence[str] = ()
    standbys: int | None = None

    def hosts_in(self, site: str) -> list[str]:
        """Return the hosts of a site."""
        return [host for host in self.hosts if self.sites.get(host) == site]

    @property
    def voting_hosts(self) -> list[str]:
        """The hosts outside the standby sites."""
        return [host for host in self.hosts if self.sites.get(host) not in self.standby_sites]


def split_hosts(text: str, option: str = "--hosts") -> list[str]:
    """Parse a host list such as `a,b,c`. Error messages name `option`.

    Raises:
        UsageError: The list is empty, or a host is invalid, has a port or is repeated.
    """
    hosts = [plain_host(part.strip()) for part in text.replace(";", ",").split(",") if part.strip()]
    if not hosts:
        raise UsageError(f"{option} must name at least one host, as in 10.0.0.1,10.0.0.2,10.0.0.3")
    for host in hosts:
        if ":" in host and host.count(":") == 1:
            raise UsageError(
                f"{option}: {host} must be without a port; the cluster plan assigns the ports"
            )
        if split_address(join_address(host, 1)) is None:
            raise UsageError(f"{option}: {host!r} is not a valid host name or IP address")
    if len(set(hosts)) != len(hosts):
        raise UsageError(f"{option} must not name a host twice")
    return hosts


def split_sites(texts: Iterable[str]) -> dict[str, str]:
    """Parse the values of `--site`, such as `east=a,b,c`. Return the site of each host.

    Raises:
        UsageError, ConfigError: A value is invalid, or a host is repeated.
    """
    sites: dict[str, str] = {}
    for text in texts:
        site, is_split, hosts = (part.strip() for part in text.partition("="))
        if not site or not is_split:
            raise UsageError(f"--site {text!r} is invalid: expected NAME=HOST,HOST,...")
        check_site(site)
        for host in split_hosts(hosts, f"--site {site}"):
            if host in sites:
                raise UsageError(f"--site must not name the host {host} twice")
            sites[host] = site
    return sites


def make_plan(spec: PlanSpec) -> dict[str, Any]:
    """Return the content of a cluster plan.

    The replicas of a broker group get different hosts, and preferred leaders are spread evenly.
    Voters and nameservers are spread over the sites.

    Raises:
        UsageError: A count is out of range or needs more hosts.
    """
    hosts = spec.voting_hosts
    if not hosts:
        raise UsageError("--standby-site must leave at least one site for the voters")
    replicas = spec.replicas
    if replicas is None:
        replicas = 1 if len(hosts) == 1 else 3
    groups = spec.groups
    if groups is None:
        groups = -(-len(hosts) // max(1, replicas))
    check_counts(groups=groups, replicas=replicas)
    if replicas > len(hosts):
        raise UsageError(
            f"{replicas} replicas of a broker group need as many hosts, not "
            f"{len(hosts)}: name more hosts, or use --replicas 1"
        )
    standbys = _standby_counts(spec, replicas)
    nameservers = _site_nameservers(spec) if spec.sites else _nameservers(spec)
    entries = nameserver_layouts(nameservers, [DEFAULT_PORT_BASE] * len(nameservers))
    return {
        "cluster_name": spec.cluster_name,
        "data_directory": spec.data_directory,
        **({"nameserver_access": "reads"} if "access" in spec.settings else {}),
        "nameservers": [
            without_nones({**asdict(entry), "site": spec.sites.get(host)}.items())
            for host, entry in zip(nameservers, entries, strict=True)
        ],
        "groups": list(_groups(spec, groups, replicas, standbys)),
        **({"broker": dict(spec.settings)} if spec.settings else {}),
    }


def _nameservers(spec: PlanSpec) -> Sequence[str]:
    hosts = spec.nameserver_hosts or spec.hosts
    count = spec.nameservers
    if count is None:
        count = len(hosts) if spec.nameserver_hosts else min(3, len(hosts))
    most = min(NAMESERVERS_MAX, len(hosts))
    if not 1 <= count <= most:
        raise UsageError(
            f"--nameservers must be from 1 to {most} (at most one per host), not {count}"
        )
    return hosts[:count]


def _site_nameservers(spec: PlanSpec) -> Sequence[str]:
    """Return the nameservers' hosts: by default three for the voters and for each standby site."""
    if unplaced := [host for host in spec.nameserver_hosts if host not in spec.sites]:
        raise UsageError(f"--nameserver-hosts: {unplaced[0]} must be a host of a --site")
    voting = dict.fromkeys(spec.sites[host] for host in spec.voting_hosts)
    parts = [_alternate(map(spec.hosts_in, voting)), *map(spec.hosts_in, spec.standby_sites)]
    if spec.nameservers is None and not spec.nameserver_hosts:
        chosen: Sequence[str] = _alternate(part[:3] for part in parts)[:NAMESERVERS_MAX]
    else:
        chosen = _nameservers(replace(spec, hosts=_alternate(parts)))
    for site in spec.standby_sites:
        if not any(spec.sites[host] == site for host in chosen):
            raise UsageError(
                f"the standby site {site} needs a nameserver: raise --nameservers, or name one "
                "of its hosts in --nameserver-hosts"
            )
    return sorted(chosen, key=spec.hosts.index)


def _alternate(parts: Iterable[Sequence[str]]) -> list[str]:
    """Return the first host of each list, then the second of each, and so on."""
    return [host for hosts in zip_longest(*parts) for host in hosts if host]


def _standby_counts(spec: PlanSpec, voters: int) -> dict[str, int]:
    """Return the number of standbys per broker group in each standby site."""
    if spec.standbys is not None and not spec.standby_sites:
        raise UsageError("--standbys requires --standby-site")
    counts: dict[str, int] = {}
    for site in spec.standby_sites:
        size = len(spec.hosts_in(site))
        if not size:
            raise UsageError(f"--standby-site {site} is unknown: add --site {site}=HOST,HOST,...")
        usual = max(each for each in REPLICA_COUNTS if each <= min(voters, size))
        counts[site] = usual if spec.standbys is None else spec.standbys
        if counts[site] not in REPLICA_COUNTS or counts[site] > size:
            raise UsageError(
                f"--standbys must be 1, 3 or 5, and at most the number of hosts in {site} "
                f"({size}), not {counts[site]}"
            )
    if (total := voters + sum(counts.values())) > MEMBERS_MAX:
        raise UsageError(
            f"a broker group has at most {MEMBERS_MAX} replicas in all sites together, not "
            f"{total}: lower --standbys or --replicas"
        )
    return counts


def _spread(spec: PlanSpec, hosts: Sequence[str], count: int, taken: Counter[str]) -> list[str]:
    """Choose hosts evenly from their sites, preferring those with the fewest replicas."""
    chosen: list[str] = []
    for _ in range(count):
        used = Counter(spec.sites[host] for host in chosen)
        free = [host for host in hosts if host not in chosen]
        chosen.append(min(free, key=lambda host: (used[spec.sites[host]], taken[host])))
    return chosen


def plan_text(plan: Mapping[str, Any]) -> str:
    """Render a cluster plan as TOML, with an introductory comment."""
    return _HEAD + render_toml(plan)


def _groups(
    spec: PlanSpec, count: int, replicas: int, standbys: Mapping[str, int]
) -> Iterator[dict[str, Any]]:
    """Yield the `[[groups]]` tables of a cluster plan."""
    hosts = spec.voting_hosts
    taken = Counter[str]()  # replicas per host
    leads = Counter[str]()  # preferred leaders per host
    for number in range(count):
        if spec.sites:
            chosen = _spread(spec, hosts, replicas, taken)
        else:
            chosen = [hosts[(number * replicas + each) % len(hosts)] for each in range(replicas)]
        for site, size in standbys.items():
            chosen += _spread(spec, spec.hosts_in(site), size, taken)
        group = group_layout(number, chosen, [_ports(taken[host]) for host in chosen])
        placed = (
            replace(each, site=spec.sites.get(host), standby=host not in hosts or None)
            for host, each in zip(chosen, group.replicas, strict=True)
        )
        group = replace(group, replicas=tuple(placed))
        taken.update(chosen)
        preferred = None
        if count > 1 and replicas > 1:
            host = min(chosen[:replicas], key=lambda each: leads[each])
            leads[host] += 1
            preferred = group.replicas[chosen.index(host)].id
        yield _table(group, preferred)


def _ports(number: int) -> ReplicaPorts:
    """Return the ports of a host's replica `number`, counted from 0."""
    step = PORT_STEP * number
    return ReplicaPorts(CLIENT_PORT + step, RAFT_PORT + step, GRPC_PORT + step, METRICS_PORT + step)


def _table(group: GroupLayout, preferred_leader: str | None) -> dict[str, Any]:
    fields = {"broker_name": group.name, "preferred_leader": preferred_leader}
    replicas = [asdict(each, dict_factory=without_nones) for each in group.replicas]
    return {**without_nones(fields.items()), "replicas": replicas}


# Settings that follow from the structure of the plan.
_IDENTITY = frozenset(
    {"replica_id", "replicas", "broker_name", "cluster_name", "nameservers", "data_directory"}
)

Texts = Mapping[str, str]


def running_plan(nameservers: Sequence[str]) -> dict[str, Any]:
    """Return the content of a cluster plan that describes a running cluster.

    Raises:
        CommandError: No nameserver responds, or a broker group has no leader to report its members.
    """
    status = with_members(query_cluster(nameservers, discover(nameservers)))
    if not any(server.alive for server in status.nameservers):
        raise CommandError(f"no nameserver answers at {';'.join(nameservers)}")
    if not status.groups:
        raise CommandError("no broker has registered with the nameservers yet")
    found = {group.name: _query_settings(group) for group in status.groups}
    every = [texts for replicas in found.values() for texts in replicas.values()]
    root = _common_root(every)
    common = _shared(_non_default(texts, root) for texts in every)
    return {
        "cluster_name": every[0].get("cluster_name", "DefaultCluster"),
        "data_directory": root,
        "nameservers": [
            {"id": f"nameserver-{number}", "address": address}
            for number, address in enumerate(nameservers)
        ],
        "groups": [_group(group, found[group.name], root, common) for group in status.groups],
        **({"broker": _typed(common)} if common else {}),
    }


def _query_settings(group: GroupStatus) -> dict[str, Texts]:
    """Return the settings of each responding replica, as text."""
    found: dict[str, Texts] = {}
    for replica in group.replicas:
        texts = probe.settings(replica.address)
        if texts is not None:
            if texts.get("listen_host") == (split_address(replica.address) or ("",))[0]:
                del texts["listen_host"]  # the default
            found[replica.id] = texts
    if group.leader is None or group.leader not in found:
        raise CommandError(f"{group.name} has no leader; see `dledger status`")
    return found


def _group(
    group: GroupStatus, found: Mapping[str, Texts], root: str | None, common: Texts
) -> dict[str, Any]:
    own = {
        name: {
            key: text for key, text in _non_default(texts, root).items() if common.get(key) != text
        }
        for name, texts in found.items()
    }
    shared = _shared(own.values()) if len(own) > 1 else {}
    leader = group.replica(str(group.leader))
    response = probe.call(leader.address, RequestCode.GET_REPLICAS, timeout_s=3.0)
    if response is None or response.code != 0:
        raise CommandError(f"{leader.id} did not report the members of {group.name}; try again")
    replicas = []
    for member in decode_group_configuration(bytes(response.body)).members:
        texts = own.get(member.id, {})
        mine = {key: text for key, text in texts.items() if shared.get(key) != text}
        entry = {"id": member.id, "address": member.address, "raft_address": member.raft_address}
        site = next((each.site for each in group.replicas if each.id == member.id), "")
        role = {"site": site or None, "standby": member.is_standby or None}
        replicas.append({**entry, **without_nones(role.items()), **_typed(mine)})
    return {"broker_name": group.name, **_typed(shared), "replicas": replicas}


def _non_default(texts: Texts, root: str | None) -> dict[str, str]:
    """Return a replica's non-default settings, as text."""
    defaults = dict(flatten_config(load_config(BrokerConfig, overrides=_identity({}))))
    chosen = {
        name: text
        for name, text in texts.items()
        if name in defaults and name not in _IDENTITY and defaults[name] != text
    }
    if root is None:
        chosen["data_directory"] = texts["data_directory"]
    return chosen


def _common_root(every: Iterable[Texts]) -> str | None:
    """Return ROOT if every replica's data directory is `ROOT/<replica ID>`, else None."""
    roots = set()
    for texts in every:
        directory = Path(texts.get("data_directory", ""))
        roots.add(str(directory.parent) if directory.name == texts.get("replica_id") else None)
    return roots.pop() if len(roots) == 1 else None


def _shared(every: Iterable[Texts]) -> dict[str, str]:
    """Return the settings that have the same value on all replicas."""
    first, *others = every
    return {name: text for name, text in first.items() if all(o.get(name) == text for o in others)}


def _typed(texts: Texts) -> dict[str, Any]:
    """Convert dotted settings from text to nested, typed values."""
    config = load_config(BrokerConfig, overrides={**_identity(texts), **texts})
    found: dict[str, Any] = {}
    for name in texts:
        *tables, last = name.split(".")
        into, value = found, config
        for table in tables:
            into, value = into.setdefault(table, {}), getattr(value, table)
        into[last] = getattr(value, last)
    return found


def _identity(texts: Texts) -> dict[str, object]:
    """Return placeholder values for required broker settings, so that `texts` validates."""
    name = texts.get("preferred_leader", "a")
    replica = {"id": name, "address": "h:1", "raft_address": "h:2"}
    return {"replica_id": name, "replicas": [replica], "data_directory": "."}
