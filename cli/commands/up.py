"""`dledger up`, `down` and `status`: a whole cluster on this machine."""

from __future__ import annotations

import contextlib
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Annotated, Any

import typer

from cli.cluster import START_TIMEOUT_S, STOP_GRACE_S, LocalCluster
from cli.cluster.layout import DEFAULT_PORT_BASE, HOST, ClusterSpec
from cli.cluster.local_files import load_layout
from cli.cluster.processes import StopResult, servers_in
from cli.cluster.status import (
    ClusterStatus,
    ReplicaStatus,
    discover,
    query_cluster,
    replica_targets,
    with_members,
    with_remembered,
)
from cli.errors import CommandError, ExitCode, UsageError
from cli.options import (
    DEFAULT_DATA,
    DataOption,
    JsonOption,
    NameserverOption,
    nameserver_list,
    selected_layout,
    selected_plan,
)
from cli.output import (
    clear_screen,
    is_interactive,
    print_json,
    print_line,
    print_notice,
    print_table,
)
from cli.shell_quoting import command_line
from cli.web.background import BackgroundConsole, is_installed
from dledger.runtime.platforms import HANGUP
from dledger.tls.expiry import WARNING_DAYS

if TYPE_CHECKING:
    from broker.cluster.plan import ClusterPlan

_WATCH_S = 1.0
_CHECK_S = 0.25

Groups = Annotated[
    int | None,
    typer.Option(
        "--broker-groups",
        "--groups",
        envvar="DLEDGER_UP_BROKER_GROUPS",
        help="Number of broker groups, each with its own leader. Default: "
        "$DLEDGER_UP_BROKER_GROUPS or 1.",
    ),
]
Replicas = Annotated[
    int | None,
    typer.Option(
        "--replicas",
        envvar="DLEDGER_UP_REPLICAS",
        help=("Replicas per broker group: 1, 3 or 5. Default: $DLEDGER_UP_REPLICAS or 3."),
    ),
]
Nameservers = Annotated[
    int | None, typer.Option("--nameservers", help=("Number of nameservers. Default: 1."))
]
PortBase = Annotated[
    int | None,
    typer.Option(
        "--port-base",
        envvar="DLEDGER_UP_PORT_BASE",
        help="First of the cluster's consecutive ports. Default: $DLEDGER_UP_PORT_BASE or "
        f"{DEFAULT_PORT_BASE}.",
    ),
]
Flush = Annotated[
    str | None,
    typer.Option(
        "--flush",
        help=(
            "When to acknowledge a message: sync (default), once a majority has it on "
            "disk; async, once a majority has it in the page cache."
        ),
    ),
]
Expose = Annotated[
    str | None,
    typer.Option(
        "--expose",
        envvar="DLEDGER_UP_EXPOSE",
        metavar="HOST",
        help=(
            "Listen on all interfaces, without authentication, and direct clients to HOST. auto: "
            "the address of this machine's host name. Default: $DLEDGER_UP_EXPOSE, else "
            "listen only on loopback."
        ),
    ),
]
Detach = Annotated[bool, typer.Option("--detach", help="Leave the processes running and return.")]
Timeout = Annotated[
    float,
    typer.Option("--timeout", help="Seconds to wait for the replicas while none reports progress."),
]
Grace = Annotated[
    float, typer.Option("--grace", help="Seconds to wait before a process is killed.")
]


UpConsole = Annotated[
    bool | None,
    typer.Option(help="Also start the web console. Default: on in an interactive terminal."),
]


def up(
    context: typer.Context,
    groups: Groups = None,
    replicas: Replicas = None,
    nameservers: Nameservers = None,
    data: DataOption = DEFAULT_DATA,
    port_base: PortBase = None,
    flush: Flush = None,
    expose: Expose = None,
    detach: Detach = False,
    console: UpConsole = None,
    timeout: Timeout = START_TIMEOUT_S,
    json_output: JsonOption = False,
) -> None:
    """Start a cluster on this machine and wait until it is ready.

    If the data directory already contains a cluster, only its stopped processes are started.
    """
    requested = {
        "groups": groups,
        "replicas": replicas,
        "nameservers": nameservers,
        "port_base": port_base,
    }
    if load_layout(data.resolve()) is not None:
        # A container keeps its variables, even after `dledger broker-group add` has outdated them.
        for name in requested:
            source = context.get_parameter_source(name)
            if source is not None and source.name == "ENVIRONMENT":
                requested[name] = None
    spec = _spec(
        data, {name: value for name, value in requested.items() if value is not None}, flush
    )
    began = time.monotonic()
    cluster = LocalCluster(data, spec)
    cluster.check_not_running_elsewhere()
    cluster.expose(None if expose is None else _exposed_host(expose))
    web_console = BackgroundConsole(cluster.directory)
    with stop_signals(detach) as stopping:
        started = cluster.start()
        try:
            status = _wait(cluster, timeout, stopping)
        except BaseException:
            # Stop only the processes that this command started.
            stop_or_kill(cluster.stop_started)
            raise
        try:
            took_s = time.monotonic() - began
            if json_output:
                print_json({**status.to_json(), "started": started, "seconds": round(took_s, 3)})
            else:
                _print_ready(cluster, status, started, took_s)
            if is_interactive() if console is None else console:
                _start_console(cluster, web_console)
            failures = cluster.failures()
            for failure in failures.values():
                print_notice(f"error: {failure}")
            if detach:
                if failures:
                    raise typer.Exit(ExitCode.FAILED)
                return
            print_notice("Ctrl-C stops the cluster.")
            _watch_processes(cluster, stopping, set(failures))
        finally:
            if not detach:  # on any exit, including a broken pipe
                report_stopped(web_console.stop(), STOP_GRACE_S)
                report_stopped(stop_or_kill(cluster.stop), STOP_GRACE_S)


def down(
    data: DataOption = DEFAULT_DATA, grace: Grace = STOP_GRACE_S, json_output: JsonOption = False
) -> None:
    """Stop a cluster that `dledger up` started. Its data is kept."""
    directory = data.resolve()
    # The layout file may have been deleted while the cluster was running.
    is_lost = load_layout(directory) is None and any(servers_in(directory))
    results = BackgroundConsole(directory).stop()
    results += LocalCluster(directory, ClusterSpec() if is_lost else None).stop(grace)
    print_stop_result(results, grace, json_output=json_output)


def status(
    data: DataOption = DEFAULT_DATA,
    nameserver: NameserverOption = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Refresh every second until Ctrl-C.")
    ] = False,
    json_output: JsonOption = False,
) -> None:
    """Show every nameserver and replica: role, term, log positions, site and standby lag.

    Exit code 0: every broker group has a leader; 4: a broker group has none; 1: no nameserver
    responds and there is no cluster plan.
    """
    try:
        while True:
            current = _query_status(data, nameserver)
            if watch and not json_output:
                clear_screen()
            if json_output:
                print_json(current.to_json())
            else:
                _print_status(current)
            if not watch:
                break
            time.sleep(_WATCH_S)
    except KeyboardInterrupt:
        return
    if not current.is_serving:
        raise typer.Exit(ExitCode.VIOLATION)


def query_servers(addresses: Sequence[str], planned: ClusterPlan | None) -> ClusterStatus:
    """Return the status of the servers that the nameservers, the leaders or the plan know."""
    targets = discover(addresses)
    if planned is not None:
        from cli.cluster.plan_host import plan_layout

        own = replica_targets(plan_layout(planned))
        own_addresses = {replica.address for replica in own}
        targets = own + [each for each in targets if each.address not in own_addresses]
    current = with_members(with_remembered(query_cluster(addresses, targets)))
    if planned is None and not any(server.alive for server in current.nameservers):
        text = f"no nameserver answers at {';'.join(addresses)}"
        raise CommandError(text, ExitCode.FAILED)
    return current


# --- private ------------------------------------------------------------------------------------


def _spec(data: Path, requested: dict[str, int], flush: str | None) -> ClusterSpec:
    """Return the cluster spec, refusing options that contradict an existing cluster."""
    if flush not in (None, "sync", "async"):
        raise UsageError(f"--flush must be sync or async, not {flush}")
    existing = load_layout(data.resolve())
    settings: dict[str, Any] = {"store": {"flush": flush}} if flush else {}
    if existing is None:
        return ClusterSpec(settings=settings, **requested)  # type: ignore[arg-type]
    for name, value in requested.items():
        has = getattr(existing.spec, name)
        if has != value:
            option = "--broker-groups" if name == "groups" else "--" + name.replace("_", "-")
            raise UsageError(
                f"{data} holds a cluster with {option} {has}, not {value}; omit {option} or "
                "choose another --data"
            )
    has_flush = existing.spec.settings.get("store", {}).get("flush", "sync")
    if flush is not None and flush != has_flush:
        raise UsageError(f"{data} holds a cluster with --flush {has_flush}, not {flush}")
    return replace(existing.spec, settings={**existing.spec.settings, **settings})


def _exposed_host(option: str) -> str:
    """Return the host that `--expose` names. The replicas connect to it too, so it must resolve."""
    name = socket.gethostname() if option == "auto" else option
    try:
        address = None if ":" in name else socket.gethostbyname(name)
    except OSError, UnicodeError:
        address = HOST if option == "auto" else None  # a container may have no network
    if address is None or address == "0.0.0.0":
        raise UsageError(
            f"--expose {option!r} is invalid: pass auto, or the IPv4 address or name at which "
            "clients reach this machine, without a port; a name must also resolve here"
        )
    return address if option == "auto" else option


def _wait(cluster: LocalCluster, timeout: float, stopping: threading.Event) -> ClusterStatus:
    """Wait until the cluster is serving and its new processes respond, showing the progress.

    Raises:
        CommandError: The timeout expired or the user pressed Ctrl-C.
    """
    spinner = None
    shown: dict[str, str] = {}
    if is_interactive():
        from rich.console import Console

        spinner = Console(stderr=True).status("starting ...")

    def show(current: ClusterStatus) -> None:
        if stopping.is_set():
            raise CommandError("interrupted before the cluster was ready")
        for name, progress in cluster.start_progress().items():
            if shown.get(name) != str(progress):
                shown[name] = str(progress)
                print_notice(f"{name}: {progress}")
        if spinner is not None:
            answering = sum(r.answers for group in current.groups for r in group.replicas)
            leaders = sum(group.leader is not None for group in current.groups)
            spinner.update(
                f"{answering} replicas up, {leaders} of {len(current.groups)} broker groups serving"
            )

    with spinner or contextlib.nullcontext():
        cluster.wait_serving(timeout, show)
        return cluster.wait_settled(timeout, show)


def _print_ready(
    cluster: LocalCluster, status: ClusterStatus, started: list[str], took_s: float
) -> None:
    what = f"processes started: {len(started)}" if started else "everything was running"
    print_line(f"ready after {took_s:.2f} s ({what}); data in {cluster.directory}")
    print_line(f"nameserver  {cluster.nameserver}")
    print_line(f"gRPC (5.x)  {cluster.grpc}")
    for group in status.groups:
        for replica in group.replicas:
            state = "starting" if replica.alive and replica.id in started else _state(replica)
            print_line(f"{replica.id:<11} {replica.address}  {replica.role or state}")
    if cluster.nameserver != f"127.0.0.1:{DEFAULT_PORT_BASE}":
        print_line(f"export DLEDGER_NAMESERVER='{cluster.nameserver}'")


def _start_console(cluster: LocalCluster, web_console: BackgroundConsole) -> None:
    """Start the web console and print its address. A failure is reported but not fatal."""
    if not is_installed():
        print_notice("no web console: it needs pip install 'dledger-mq[console]'")
        return
    try:
        print_notice(f"console     {web_console.start(cluster.layout.spec.port_base)}")
    except CommandError as error:
        print_notice(f"no web console: {error}")


@contextmanager
def stop_signals(detach: bool) -> Iterator[threading.Event]:
    """Yield an event that SIGINT, SIGTERM or SIGHUP sets. A second signal interrupts.

    No handlers are installed with `detach`. The servers run in their own sessions, so Ctrl-C
    reaches only this process.
    """
    stopping = threading.Event()
    if detach or threading.current_thread() is not threading.main_thread():
        yield stopping
        return

    def request_stop(number: int, frame: FrameType | None) -> None:
        if stopping.is_set():
            raise KeyboardInterrupt
        stopping.set()

    numbers = (signal.SIGINT, signal.SIGTERM, HANGUP)
    previous = {number: signal.signal(number, request_stop) for number in numbers}
    try:
        yield stopping
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def _watch_processes(cluster: LocalCluster, stopping: threading.Event, down_now: set[str]) -> None:
    """Report exits and restarts until `stopping` is set. `down_now` has been reported already."""
    while not stopping.wait(_CHECK_S):
        cluster.refresh()
        failures = cluster.failures()
        for name in sorted(down_now - failures.keys()):
            print_notice(f"{name} runs again")
        for name in sorted(failures.keys() - down_now):
            print_notice(failures[name])
            command = command_line("up", detach=True, data=str(cluster.directory))
            print_notice(f"start it again with: {command}")
        down_now = set(failures)


def stop_or_kill(stop: Callable[[float], list[StopResult]]) -> list[StopResult]:
    """Stop processes gracefully. On another Ctrl-C, kill those still running."""
    try:
        return stop(STOP_GRACE_S)
    except KeyboardInterrupt:
        stop(0.0)
        raise


def report_stopped(results: list[StopResult], grace: float) -> None:
    """Report how each process was stopped."""
    for result in results:
        if result.killed:
            print_notice(
                f"{result.name} (pid {result.pid}) did not stop within {grace:g} s: killed"
            )
        else:
            print_notice(f"{result.name} stopped")


def print_stop_result(results: list[StopResult], grace: float, *, json_output: bool) -> None:
    """Print the result of a stop command."""
    if json_output:
        print_json([{"process": result.name, "killed": result.killed} for result in results])
        return
    report_stopped(results, grace)
    if not results:
        print_notice("nothing was running")


def _query_status(data: Path, nameserver: str | None) -> ClusterStatus:
    """Return the status of the cluster that `--data` or `--nameserver` selects."""
    if selected_layout(nameserver, data) is not None:
        return LocalCluster(data).status()
    return query_servers(nameserver_list(nameserver, data), selected_plan(nameserver, data))


def _print_status(status: ClusterStatus) -> None:
    print_table(
        ["nameserver", "state"],
        [[server.address, "alive" if server.alive else "down"] for server in status.nameservers],
    )
    for server in status.nameservers:
        _print_warnings(f"nameserver {server.address}", server.refusal, server.certificate_days)
    for group in status.groups:
        has_sites = any(each.site or each.is_standby for each in group.replicas)
        print_table(
            [
                "replica",
                "role",
                "member",
                "address",
                "raft",
                "pid",
                "commit",
                "applied",
                "durable",
                "log MB",
                *(["site", "standby lag"] if has_sites else []),
            ],
            [
                [
                    replica.id,
                    replica.role or _state(replica),
                    "standby" if replica.is_standby else replica.member or "-",
                    replica.address,
                    replica.raft_address,
                    str(replica.pid or "-"),
                    replica.commit_index,
                    replica.applied_index,
                    replica.durable_index,
                    None if replica.log_bytes is None else replica.log_bytes / 1e6,
                    *([replica.site, replica.lag and str(replica.lag)] if has_sites else []),
                ]
                for replica in group.replicas
            ],
            title=f"{group.name}  term {group.term or '-'}  leader {group.leader or 'none'}",
        )
        if leaving := group.roles.leaving:
            print_notice(f"{group.name} is switching; to become standbys: {', '.join(leaving)}")
        for replica in group.replicas:
            _print_warnings(replica.id, replica.refusal, replica.certificate_days)


def _print_warnings(server: str, refusal: str, days: int | None) -> None:
    if refusal:
        print_notice(f"{server} was not checked: {refusal}")
    if days is not None and days < WARNING_DAYS:
        print_notice(
            f"the certificate of {server} expires in {days} days, after which connections fail: "
            "renew it (`dledger cert create --dir` with the folder of its CA)"
        )


def _state(replica: ReplicaStatus) -> str:
    if replica.refusal:
        return "refused"
    return "silent" if replica.alive else "down"
