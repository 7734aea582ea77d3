"""`dledger cluster init|secrets|show|start|stop`: a cluster on several hosts, with a plan."""

from __future__ import annotations

import time
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cli.cluster import STOP_GRACE_S, LocalCluster
from cli.cluster.layout import PLAN_NAME, PLAN_PATHS, ClusterSpec
from cli.cluster.security_files import (
    DAYS,
    HOST_FOLDERS,
    secure_settings,
    write_host_folders,
    write_shared_folder,
)
from cli.commands.cert import Days, Directory
from cli.commands.up import (
    Detach,
    Grace,
    print_stop_result,
    report_stopped,
    stop_or_kill,
    stop_signals,
)
from cli.errors import CommandError, UsageError
from cli.options import (
    JsonOption,
    NameserverOption,
    find_plan,
    nameserver_list,
    read_plan,
    use_plan_credentials,
)
from cli.output import print_json, print_line, print_notice, print_table
from cli.path_options import directory_option, file_option
from dledger.config import build_config, read_config_text, read_toml
from dledger.runtime.private_files import PUBLIC, write_file

if TYPE_CHECKING:
    from broker.cluster.plan import ClusterPlan

app = typer.Typer(help="Plan and run a cluster on several hosts.", no_args_is_help=True)

_CHECK_S = 0.25

PlanOption = Annotated[
    Path | None,
    file_option("--cluster", f"Cluster plan file. Default: ./{PLAN_NAME}, else {PLAN_PATHS[1]}."),
]
HostsOption = Annotated[
    str | None,
    typer.Option(
        "--hosts",
        metavar="A,B,C",
        help=(
            "If there is no cluster plan, create one for these hosts, as `dledger "
            "cluster init` does."
        ),
    ),
]
HostOption = Annotated[
    str | None,
    typer.Option(
        "--host", help=("This machine's host name in the cluster plan, if it cannot be detected.")
    ),
]
RootOption = Annotated[
    Path | None, directory_option("--data", "Data directory. Default: the cluster plan's.")
]


InitHosts = Annotated[
    str | None,
    typer.Option(
        "--hosts",
        metavar="A,B,C",
        help="Host names or addresses, reachable from all hosts and clients.",
    ),
]
Sites = Annotated[
    list[str] | None,
    typer.Option(
        "--site",
        metavar="NAME=A,B,C",
        help="A site and its hosts, instead of --hosts. Repeat it for each site.",
    ),
]
StandbySites = Annotated[
    list[str] | None,
    typer.Option(
        "--standby-site", metavar="NAME", help="A site whose replicas are standbys, not voters."
    ),
]
Standbys = Annotated[
    int | None,
    typer.Option(
        "--standbys",
        help="Standbys per broker group in a standby site: 1, 3 or 5. Default: as many as voters, "
        "if the site has enough hosts.",
    ),
]
Groups = Annotated[
    int | None,
    typer.Option(
        "--broker-groups",
        "--groups",
        help="Number of broker groups. Default: enough to use every host.",
    ),
]
InitReplicas = Annotated[
    int | None,
    typer.Option(
        "--replicas",
        help=("Voters per broker group: 1, 3 or 5. Default: 3, or 1 on a single host."),
    ),
]
Nameservers = Annotated[
    int | None,
    typer.Option(
        "--nameservers",
        help="Number of nameservers. Default: up to three, and as many for each standby site.",
    ),
]
NameserverHosts = Annotated[
    str | None,
    typer.Option(
        "--nameserver-hosts",
        metavar="X,Y",
        help="Hosts for the nameservers. Default: the brokers' hosts.",
    ),
]
InitData = Annotated[
    str, typer.Option("--data", metavar="DIR", help="Data directory on each host.")
]
Output = Annotated[
    Path, file_option("--output", "File to write the cluster plan to, or - for standard output.")
]
Secure = Annotated[
    bool,
    typer.Option(
        "--secure",
        help="Set up TLS and users, and write a folder with the files for each host.",
    ),
]


@app.command("init")
def init(
    hosts: InitHosts = None,
    sites: Sites = None,
    standby_sites: StandbySites = None,
    standbys: Standbys = None,
    groups: Groups = None,
    replicas: InitReplicas = None,
    nameservers: Nameservers = None,
    nameserver_hosts: NameserverHosts = None,
    name: Annotated[str, typer.Option("--name", help="Name of the cluster.")] = "DefaultCluster",
    data: InitData = "/var/lib/dledger",
    output: Output = Path(PLAN_NAME),
    secure: Secure = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    json_output: JsonOption = False,
) -> None:
    """Write a new cluster plan, which assigns replicas and nameservers to hosts.

    The same options always produce the same file, so you can copy it to the hosts or create it on
    each.
    """
    from broker.cluster.plan import ClusterPlan
    from cli.cluster.plan_builder import PlanSpec, make_plan, plan_text, split_hosts, split_sites

    if (hosts is None) == (not sites):
        raise UsageError("give either --hosts A,B,C, or --site NAME=A,B,C for each site")
    placed = split_sites(sites or ())
    wanted = PlanSpec(
        hosts=list(placed) if hosts is None else split_hosts(hosts),
        sites=placed,
        standby_sites=list(dict.fromkeys(standby_sites or ())),
        standbys=standbys,
        groups=groups,
        replicas=replicas,
        nameservers=nameservers,
        nameserver_hosts=split_hosts(nameserver_hosts, "--nameserver-hosts")
        if nameserver_hosts is not None
        else (),
        cluster_name=name,
        data_directory=data,
        settings=secure_settings() if secure else {},
    )
    text = plan_text(make_plan(wanted))
    plan = build_config(ClusterPlan, tomllib.loads(text))
    if str(output) == "-":
        print_line(text.rstrip())
        return
    if output.exists() and read_config_text(output) != text and not force:
        raise UsageError(
            f"{output} already contains a different cluster plan; replace it with --force"
        )
    write_file(output, text.encode(), PUBLIC)
    folder = output.parent / HOST_FOLDERS
    if secure:
        write_host_folders(folder, plan.hosts(), text)
    if json_output:
        print_json({"plan": str(output), "host_folders": str(folder) if secure else None})
        return
    _print_plan(plan)
    if secure:
        print_line(
            f"Copy the content of {folder}/HOST to /etc/dledger on that host, and start its "
            "servers:"
        )
    else:
        print_line(
            f"written to {output}. Copy the file to every host, and start its servers there:"
        )
    print_line("  dledger service install   as systemd's services, or")
    print_line("  dledger cluster start     in the foreground")


@app.command("secrets")
def secrets(
    hosts: Annotated[
        list[str],
        typer.Argument(metavar="HOST", help="The servers' names, which may begin with `*.`."),
    ],
    directory: Directory = Path("dledger-secrets"),
    days: Days = DAYS,
    json_output: JsonOption = False,
) -> None:
    """Create one certificate, credentials file and metrics token for all servers.

    The files for the servers, as for a Kubernetes Secret, are in DIR/servers. Run the command again
    with the same DIR to renew the certificate or to change its names: all else is reused.
    """
    folder = write_shared_folder(directory, hosts, days)
    if json_output:
        print_json({"directory": str(folder)})
    else:
        print_line(str(folder))
    print_notice(f"keep a copy of {directory}: a backup cannot be restored without its credentials")


@app.command("show")
def show(
    nameserver: NameserverOption = None,
    cluster: PlanOption = None,
    json_output: JsonOption = False,
) -> None:
    """Print the cluster plan of a running cluster, even if it was set up without one.

    With --cluster, print the content of that file without contacting any server.
    """
    if cluster is not None:
        path, plan = load(cluster)
        if json_output:
            print_json(read_toml(path))
        else:
            _print_plan(plan)
        return
    from cli.cluster.plan_builder import plan_text, running_plan

    found = running_plan(nameserver_list(nameserver))
    if json_output:
        print_json(found)
    else:
        print_line(plan_text(found).rstrip())


Timeout = Annotated[float, typer.Option("--timeout", help="Seconds to wait for leaders.")]


@app.command("start")
def start(
    cluster: PlanOption = None,
    hosts: HostsOption = None,
    host: HostOption = None,
    data: RootOption = None,
    detach: Detach = False,
    timeout: Timeout = 10.0,
    json_output: JsonOption = False,
) -> None:
    """Start this host's nameserver and replicas.

    They run in the foreground until Ctrl-C and are restarted if they exit.
    """
    from cli.cluster.plan_host import LeaderWatch, PlannedHost, hosts_here

    path, plan = load(cluster, hosts)
    for text in plan.advice():
        print_notice(f"warning: {text}")
    here = hosts_here(plan, host)
    servers = PlannedHost(plan, path, here, data)
    leaders = LeaderWatch(servers, timeout)
    with stop_signals(detach) as stopping:
        started = servers.start()
        try:
            report = print_notice if json_output else print_line
            report(f"{', '.join(here)}: started {', '.join(started) or 'nothing, all of it runs'}")
            if detach:
                while not leaders.poll(report):
                    if failures := servers.failures():
                        raise CommandError("\n".join(failures.values()))
                    time.sleep(_CHECK_S)
                report(f"stop them with: dledger cluster stop --data {servers.directory}")
                if json_output:
                    print_json({"hosts": here, "started": started})
                return
            print_notice("Ctrl-C stops them.")
            while servers.restart_exited(print_notice) and not stopping.wait(_CHECK_S):
                leaders.poll(report)
        finally:
            if not detach:
                report_stopped(stop_or_kill(servers.stop), STOP_GRACE_S)


@app.command("stop")
def stop(
    cluster: PlanOption = None,
    data: RootOption = None,
    grace: Grace = STOP_GRACE_S,
    json_output: JsonOption = False,
) -> None:
    """Stop the processes that `dledger cluster start --detach` started on this host."""
    root = data or load(cluster)[1].data_directory
    results = LocalCluster(root, ClusterSpec()).stop(grace)
    print_stop_result(results, grace, json_output=json_output)


def load(path: Path | None, hosts: str | None = None) -> tuple[Path, ClusterPlan]:
    """Find and load the cluster plan. Return its absolute path and the plan.

    Args:
        path: The value of `--cluster`. If None, the standard locations are searched.
        hosts: The value of `--hosts`. If given, a missing plan is created for these hosts.

    Raises:
        UsageError: There is no plan, or its hosts differ from `hosts`.
        ConfigError: The cluster plan is invalid.
    """
    path = path or find_plan()
    if hosts is not None:
        path = _ensure_plan(path or Path(PLAN_NAME), hosts)
    if path is None:
        searched = " nor ".join(str(candidate) for candidate in PLAN_PATHS)
        raise UsageError(
            f"found neither {searched}: create a cluster plan with `dledger cluster "
            "init --hosts A,B,C`, or name one with --cluster"
        )
    return path.absolute(), use_plan_credentials(read_plan(path))


def _ensure_plan(path: Path, hosts: str) -> Path:
    """Write a cluster plan for these hosts, or check that the existing one has the same hosts."""
    from cli.cluster.plan_builder import PlanSpec, make_plan, plan_text, split_hosts

    wanted = split_hosts(hosts)
    if not path.exists():
        write_file(path, plan_text(make_plan(PlanSpec(hosts=wanted))).encode(), PUBLIC)
        print_notice(f"{path.absolute()} was written")
    elif set(planned := read_plan(path).hosts()) != set(wanted):
        raise UsageError(
            f"{path} is a cluster plan for other hosts ({','.join(planned)}): omit "
            "--hosts to use it, or replace it with `dledger cluster init --force`"
        )
    return path


def _print_plan(plan: ClusterPlan) -> None:
    rows = [[entry.host, entry.id, "", entry.address, entry.site, ""] for entry in plan.nameservers]
    rows += [
        [r.host, r.id, r.broker_name, r.address, r.site, "standby" if r.standby else "voter"]
        for r in plan.replicas()
    ]
    order = plan.hosts()
    rows.sort(key=lambda row: order.index(row[0]))
    columns = ["host", "process", "group", "address"]
    if any(row[len(columns)] for row in rows):
        columns += ["site", "initial role"]
    print_table(columns, [row[: len(columns)] for row in rows])
