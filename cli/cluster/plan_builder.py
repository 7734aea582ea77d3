"""Makes the plan of a cluster: from a list of hosts, or from a cluster that runs.

The plan of a cluster that runs, from what its processes say.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from broker.cluster.plan import DEFAULT_DATA_DIRECTORY
from broker.config import BrokerConfig
from cli.cluster import probe
from cli.cluster.layout import (
    DEFAULT_CLUSTER_NAME,
    DEFAULT_PORT_BASE,
    NAMESERVERS_MAX,
    GroupPlace,
    ReplicaPorts,
    check_counts,
    place_group,
    place_nameservers,
    without_nones,
)
from cli.cluster.status import GroupStatus, ask_cluster, discover, with_members
from cli.errors import CommandError, UsageError
from dledger.codes import RequestCode
from dledger.config import flatten_config, load_config, render_toml
from dledger.net.addresses import join_address, plain_host, split_address
from dledger.remoting.bodies.membership import decode_group_configuration

# Of the first replica of a host: for clients, for its peers, for metrics, for gRPC. The next one of
# that host has them ten further on.
CLIENT_PORT, RAFT_PORT, METRICS_PORT, GRPC_PORT = 10_911, 10_912, 10_913, 8081
PORT_STEP = 10

_HEAD = """\
# Who lives where in this cluster. The same file belongs on every host, where
#     dledger cluster start          (or `dledger service install`, for systemd)
# starts what lives there. Keys of broker.toml may be added: under [broker] for all replicas,
# in a group for that group, at a replica for it alone.

"""


@dataclass(frozen=True, kw_only=True)
class Wanted:
    """What a new cluster shall be.

    Attributes:
        hosts: Names or addresses, without ports.
        groups: Broker groups; None: as many as give each host a replica.
        replicas: Of each group; None: 3, or 1 on one host.
        nameservers: None: one on each of the first three hosts.
        nameserver_hosts: Where they live, if not on the brokers' hosts.
    """

    hosts: Sequence[str]
    groups: int | None = None
    replicas: int | None = None
    nameservers: int | None = None
    nameserver_hosts: Sequence[str] = ()
    cluster_name: str = DEFAULT_CLUSTER_NAME
    data_directory: str = str(DEFAULT_DATA_DIRECTORY)
    settings: Mapping[str, Any] = field(default_factory=dict)


def split_hosts(text: str, option: str = "--hosts") -> list[str]:
    """Returns the hosts of `a,b,c`.

    Args:
        text: As given.
        option: What it was given for.

    Raises:
        UsageError: One is none, has a port, or is there twice.
    """
    hosts = [plain_host(part.strip()) for part in text.replace(";", ",").split(",") if part.strip()]
    if not hosts:
        raise UsageError(f"{option} must name at least one host, as in 10.0.0.1,10.0.0.2,10.0.0.3")
    for host in hosts:
        if ":" in host and host.count(":") == 1:
            raise UsageError(f"{option}: {host} must be without a port; the plan gives the ports")
        if split_address(join_address(host, 1)) is None:
            raise UsageError(f"{option}: {host!r} is neither a name nor an address")
    if len(set(hosts)) != len(hosts):
        raise UsageError(f"{option} must not name a host twice")
    return hosts


def make_plan(wanted: Wanted) -> dict[str, Any]:
    """Returns a plan as its file has it: replicas of a group on different hosts, leaders spread.

    Raises:
        UsageError: It makes no sense.
    """
    hosts = list(wanted.hosts)
    replicas = wanted.replicas
    if replicas is None:
        replicas = 1 if len(hosts) == 1 else 3
    groups = wanted.groups
    if groups is None:
        groups = -(-len(hosts) // max(1, replicas))
    check_counts(groups=groups, replicas=replicas)
    if replicas > len(hosts):
        raise UsageError(
            f"{replicas} replicas of a group need as many hosts, not {len(hosts)}: name more "
            "hosts, or use --replicas 1"
        )
    nameservers = _nameservers(wanted)
    return {
        "cluster_name": wanted.cluster_name,
        "data_directory": wanted.data_directory,
        **({"nameserver_access": "reads"} if "access" in wanted.settings else {}),
        "nameservers": [
            asdict(place)
            for place in place_nameservers(nameservers, [DEFAULT_PORT_BASE] * len(nameservers))
        ],
        "groups": list(_groups(hosts, groups, replicas)),
        **({"broker": dict(wanted.settings)} if wanted.settings else {}),
    }


def _nameservers(wanted: Wanted) -> Sequence[str]:
    places = wanted.nameserver_hosts or wanted.hosts
    count = wanted.nameservers
    if count is None:
        count = len(places) if wanted.nameserver_hosts else min(3, len(places))
    most = min(NAMESERVERS_MAX, len(places))
    if not 1 <= count <= most:
        raise UsageError(f"--nameservers must lie in 1..{most}, one a host, not {count}")
    return places[:count]


def plan_text(plan: Mapping[str, Any]) -> str:
    """Returns the content of a plan's file."""
    return _HEAD + render_toml(plan)


def _groups(hosts: Sequence[str], count: int, replicas: int) -> Iterator[dict[str, Any]]:
    """Yields the groups as the file has them."""
    taken = Counter[str]()  # replicas of each host
    leads = Counter[str]()  # groups whose leader it should have
    for number in range(count):
        chosen = [hosts[(number * replicas + each) % len(hosts)] for each in range(replicas)]
        group = place_group(number, chosen, [_ports(taken[host]) for host in chosen])
        taken.update(chosen)
        preferred = None
        if count > 1 and replicas > 1:
            host = min(chosen, key=lambda each: leads[each])
            leads[host] += 1
            preferred = group.replicas[chosen.index(host)].id
        yield _table(group, preferred)


def _ports(number: int) -> ReplicaPorts:
    """Returns the ports of a host's replica of this number, from 0."""
    step = PORT_STEP * number
    return ReplicaPorts(CLIENT_PORT + step, RAFT_PORT + step, GRPC_PORT + step, METRICS_PORT + step)


def _table(group: GroupPlace, preferred_leader: str | None) -> dict[str, Any]:
    fields = {"broker_name": group.name, "preferred_leader": preferred_leader}
    replicas = [asdict(each, dict_factory=without_nones) for each in group.replicas]
    return {**without_nones(fields.items()), "replicas": replicas}


# What the plan's own tables say, or nobody has chosen.
_IDENTITY = frozenset(
    {"replica_id", "replicas", "broker_name", "cluster_name", "nameservers", "data_directory"}
)

Texts = Mapping[str, str]


def running_plan(nameservers: Sequence[str]) -> dict[str, Any]:
    """Returns the plan of the cluster that these nameservers know, as its file has it.

    Raises:
        CommandError: None answers, or a group has no leader: it alone knows who belongs to it.
    """
    status = with_members(ask_cluster(nameservers, discover(nameservers)))
    if not any(server.alive for server in status.nameservers):
        raise CommandError(f"no nameserver answers at {';'.join(nameservers)}")
    if not status.groups:
        raise CommandError("the nameservers know no broker yet")
    found = {group.name: _ask_settings(group) for group in status.groups}
    every = [texts for replicas in found.values() for texts in replicas.values()]
    root = _common_root(every)
    common = _shared(_own(texts, root) for texts in every)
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


def _ask_settings(group: GroupStatus) -> dict[str, Texts]:
    """Returns the settings of each replica that answers, as texts."""
    found: dict[str, Texts] = {}
    for replica in group.replicas:
        texts = probe.settings(replica.address)
        if texts is not None:
            if texts.get("listen_host") == (split_address(replica.address) or ("",))[0]:
                del texts["listen_host"]  # as by itself
            found[replica.id] = texts
    if group.leader is None or group.leader not in found:
        raise CommandError(f"{group.name} has no leader; see `dledger status`")
    return found


def _group(
    group: GroupStatus, found: Mapping[str, Texts], root: str | None, common: Texts
) -> dict[str, Any]:
    own = {
        name: {key: text for key, text in _own(texts, root).items() if common.get(key) != text}
        for name, texts in found.items()
    }
    shared = _shared(own.values()) if len(own) > 1 else {}
    leader = group.replica(str(group.leader))
    answer = probe.call(leader.address, RequestCode.GET_REPLICAS, timeout_s=3.0)
    if answer is None or answer.code != 0:
        raise CommandError(f"{leader.id} does not say who belongs to {group.name}; try again")
    replicas = []
    for member in decode_group_configuration(bytes(answer.body)).members:
        texts = own.get(member.id, {})
        mine = {key: text for key, text in texts.items() if shared.get(key) != text}
        place = {"id": member.id, "address": member.address, "raft_address": member.raft_address}
        replicas.append({**place, **_typed(mine)})
    return {"broker_name": group.name, **_typed(shared), "replicas": replicas}


def _own(texts: Texts, root: str | None) -> dict[str, str]:
    """Returns what somebody has chosen for a replica, as texts."""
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
    """Returns the folder in which all replicas have one of their own name, if there is one."""
    roots = set()
    for texts in every:
        directory = Path(texts.get("data_directory", ""))
        roots.add(str(directory.parent) if directory.name == texts.get("replica_id") else None)
    return roots.pop() if len(roots) == 1 else None


def _shared(every: Iterable[Texts]) -> dict[str, str]:
    """Returns what all have chosen alike."""
    first, *others = every
    return {name: text for name, text in first.items() if all(o.get(name) == text for o in others)}


def _typed(texts: Texts) -> dict[str, Any]:
    """Returns settings as TOML has them: nested, numbers as numbers."""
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
    """Returns what every configuration needs, such that these settings fit."""
    name = texts.get("preferred_leader", "a")
    replica = {"id": name, "address": "h:1", "raft_address": "h:2"}
    return {"replica_id": name, "replicas": [replica], "data_directory": "."}
