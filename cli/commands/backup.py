"""`dledger backup` and `dledger restore`."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from statistics import median_high
from typing import TYPE_CHECKING, Annotated

import typer

from cli.cluster import probe
from cli.cluster.layout import GROUPS_MAX, ClusterSpec, LocalLayout, group_name, plan, without_group
from cli.cluster.local_files import load_layout, restoring
from cli.cluster.roles import read_roles
from cli.errors import CommandError, UsageError
from cli.options import (
    DEFAULT_DATA,
    JsonOption,
    parse_moment_ms,
    read_plan,
    use_plan_credentials,
    use_replica_credentials,
)
from cli.output import print_json, print_line, print_notice
from cli.path_options import directory_option, file_option
from cli.shell_quoting import command_line
from dledger.config import expand_path
from dledger.errors import NotPermittedError

if TYPE_CHECKING:
    from broker.backup.manifest import Manifest
    from broker.config import BrokerConfig

SETTLE_S = 10.0
_PROGRESS_S = 2.0

DataDirectory = Annotated[
    Path | None,
    directory_option(
        "--data", f"Data directory of a cluster started with `dledger up`. Default: {DEFAULT_DATA}."
    ),
]
ConfigFile = Annotated[
    Path | None, file_option("--config", "The broker.toml of a single replica, instead of --data.")
]
PlanFile = Annotated[Path | None, file_option("--cluster", "Cluster plan file, instead of --data.")]


Survivor = Annotated[
    str | None,
    typer.Option(
        "--survivor",
        metavar="REPLICA",
        help=(
            "Back up this replica's data after its broker group has permanently lost its majority."
        ),
    ),
]


def backup(
    target: Annotated[Path, typer.Argument(metavar="FOLDER", parser=expand_path)],
    data: DataDirectory = None,
    config: ConfigFile = None,
    cluster: PlanFile = None,
    replica: Annotated[
        str | None,
        typer.Option(
            "--replica",
            help="With --cluster: the replica to copy. Default: one per broker group on this host.",
        ),
    ] = None,
    survivor: Survivor = None,
    json_output: JsonOption = False,
) -> None:
    """Back up broker groups while they are running.

    The backup contains everything acknowledged before it began: messages, topics, offsets, delayed
    messages, transactions and users. The next backup to the same FOLDER copies only new and changed
    files. Run it on a machine that has a replica of each broker group, whose volume may be mounted
    read-only. Only you can read the backup's files.

    If a broker group has permanently lost more than half of its replicas, --survivor copies all
    data of one remaining replica, from which you can restore a new broker group. The command
    reports which data may be missing.
    """
    if replica is not None and (cluster is None or survivor is not None):
        raise UsageError("--replica requires --cluster, and cannot be combined with --survivor")
    if survivor is not None:
        _back_up_survivor(survivor, target, list(_configs(data, config, cluster, survivor)))
        return
    from broker.backup.files import moment_text
    from cli.operations.backup_run import back_up_groups

    groups = _by_group(_configs(data, config, cluster, replica))
    manifests = back_up_groups(
        target,
        [*groups],
        ";".join(next(iter(groups.values()))[0].nameservers),
        lambda name: _back_up_group(name, groups[name], target / name),
    )
    done = []
    for name, manifest in manifests.items():
        taken_ms = (manifest.cut or manifest).taken_ms
        done.append(
            {
                "group": name,
                "replica": manifest.replica_id,
                "entries": manifest.last_index,
                "bytes": sum(
                    path.stat().st_size for path in (target / name).rglob("*") if path.is_file()
                ),
                "taken_ms": taken_ms,
            }
        )
        if not json_output:
            at = moment_text(taken_ms)
            print_line(f"{name}: everything acknowledged before {at} is in {target / name}")
    if json_output:
        print_json(done)


def _back_up_group(name: str, replicas: list[BrokerConfig], target: Path) -> Manifest:
    from broker.backup.create import check_source, take_backup
    from broker.backup.generations import newest_manifest
    from dledger.client.sync.admin import Admin

    earlier = newest_manifest(target)
    preferred = "" if earlier is None else earlier.replica_id
    # The commit index at `taken_ms` lies between the two that are read around it.
    earlier_index = _committed_index(replicas)
    taken_ms = int(time.time() * 1000)
    settings, leader, running = _source(name, replicas, preferred)
    clock_error_ms = _clock_error_ms(leader, running, taken_ms, int(time.time() * 1000))
    commit_index = int(leader["commitIndex"])
    with Admin(nameserver=";".join(settings.nameservers)) as admin:
        members = admin.replicas(name)
    own = _wait_replicated(settings, commit_index)
    check_source(settings, int(own.get("raftIncarnation", 0)), own.get("raftDirectoryId"))
    live = _with_live_retention(settings)
    return take_backup(
        live or settings,
        target,
        members,
        taken_ms=taken_ms,
        commit_index=commit_index,
        commit_term=int(leader["raftTerm"]),  # a serving leader has committed an entry of its term
        earlier_index=earlier_index,
        clock_error_ms=clock_error_ms,
        is_retention_known=live is not None,
        progress=_Progress(name),
    )


def _clock_error_ms(
    leader: Mapping[str, str], running: Mapping[str, Mapping[str, str]], start_ms: int, end_ms: int
) -> int:
    """Return how far this host's clock differs at least from the leader's, or from half of all.

    The replicas' clocks were read between the two times. The leader's may be this host's own.
    """

    def error_ms(table: Mapping[str, str]) -> int:
        read_ms = int(table.get("wallClockMs", start_ms))
        return max(0, start_ms - read_ms, read_ms - end_ms)

    return max(error_ms(leader), median_high(map(error_ms, running.values())))


def _with_live_retention(settings: BrokerConfig) -> BrokerConfig | None:
    """Return settings with the retention that `dledger config set` has set, or None if unknown."""
    live = None
    with suppress(NotPermittedError):
        live = probe.settings(settings.replica.address)
    if live is None:
        print_notice(f"cannot read the retention of {settings.replica_id}: no old data is removed")
        return None
    hours = float(live["store.retention_hours"])
    return replace(settings, store=replace(settings.store, retention_hours=hours))


Replica = Annotated[
    str | None,
    typer.Option(
        "--replica",
        help=("With --cluster: the replica to restore. Default: all replicas on this host."),
    ),
]
Until = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help=(
            "Restore the state after the last message before this time, such as "
            "2026-01-31T12:00Z. Without a zone, it is this host's local time."
        ),
    ),
]
IgnoreClockErrors = Annotated[
    bool,
    typer.Option(
        "--ignore-clock-errors",
        help=(
            "With --until: restore even if a clock was wrong around that time. Earlier messages "
            "may be missing, and later deletions included."
        ),
    ),
]
PortBase = Annotated[
    int | None, typer.Option("--port-base", help="With --data: the nameserver's port.")
]


def restore(
    source: Annotated[Path, typer.Argument(metavar="FOLDER", parser=expand_path)],
    data: DataDirectory = None,
    config: ConfigFile = None,
    cluster: PlanFile = None,
    replica: Replica = None,
    until: Until = None,
    replicas: Annotated[int, typer.Option(help="With --data: replicas per broker group.")] = 3,
    port_base: PortBase = None,
    json_output: JsonOption = False,
    ignores_clock_errors: IgnoreClockErrors = False,
) -> None:
    """Create the data of a new cluster from a backup.

    Run it for every replica of the new cluster before its first start, with the same FOLDER and
    --until. The new cluster may have different addresses. With --data it also sets up the directory
    for `dledger up`, with default settings and no authentication.
    """
    from broker.backup import selection
    from broker.backup.files import group_folders, moment_text
    from broker.backup.forwarded_outputs import UnknownCopyTimeError
    from broker.backup.generations import newest_manifest, records

    folders = group_folders(source)
    manifests = {path.name: each for path in folders if (each := newest_manifest(path))}
    groups = [*manifests]
    if not groups:
        raise UsageError(f"{source} holds no backup")
    until_ms = _until_ms(until, ignores_clock_errors)
    if until_ms is not None and data is None:
        print_notice(f"restoring to {moment_text(until_ms)}: every replica needs the same instant")
    unfinished = [path for path in folders if path.name not in groups]
    if data is not None and unfinished:
        raise CommandError(
            f"{unfinished[0]} is an unfinished backup: take it again, or move it "
            "away to restore the other broker groups without it"
        )
    recording = {n for n in groups if until_ms is not None and records(source / n, until_ms)}
    existing = {
        n: manifests[n] for n in selection.existing_groups(manifests, until_ms, recording)
    } or manifests
    _check_one_source(data, config, cluster)
    forgotten = selection.forgotten_groups(manifests, until_ms) - recording
    current = {name: each for name, each in existing.items() if name not in forgotten} or existing
    common = command_line("restore", until=moment_text(selection.common_time_ms(current)))
    with ExitStack() as stack:
        if data is None:
            configs = list(_configs(data, config, cluster, replica))
        else:
            layout = _plan_local(data, source, existing, replicas, port_base)
            stack.enter_context(restoring(data, layout))
            configs = list(_local_configs(data, layout))
        for settings in configs:
            _check_in_backup(source, groups, settings.broker_name)
            if settings.broker_name not in existing:
                raise UsageError(
                    f"{settings.broker_name} had been retired by the restored time, and the other "
                    "broker groups have its messages: leave it out of the new cluster"
                )
            _check_not_running(settings)
        try:
            _restore_all(
                source,
                manifests,
                configs,
                until_ms,
                is_quiet=json_output,
                forgotten=forgotten,
                ignores_clock_errors=ignores_clock_errors,
            )
        except UnknownCopyTimeError as error:
            raise CommandError(f"{error}: give all the same time, as in `{common}`") from error
    if cluster is not None:
        planned = read_plan(cluster.absolute())
        names = {planned.config(entry).broker_name for entry in planned.replicas()}
        if left_out := sorted(existing.keys() - names):
            print_notice(f"not restored, because the plan lacks them: {', '.join(left_out)}")
    if missing := selection.missing_groups(manifests):
        print_notice(f"not restored, because {source} lacks their folders: {', '.join(missing)}")
    _warn_of_early_ends(current, until_ms, common)
    for name in (name for name, each in manifests.items() if each.retired_ms is not None):
        part = "part" if name in existing else "no longer part"
        print_notice(f"{name} has been retired: at the restored time it was {part} of the cluster")
    _name_standby_sites(configs)
    _warn_of_shorter_retention(manifests, configs)
    if json_output:
        print_json(
            [
                {"replica": each.replica_id, "directory": str(each.data_directory)}
                for each in configs
            ]
        )
    elif data is not None:
        print_line(f"start it: {command_line('up', data=str(data))}")


def _warn_of_early_ends(current: Mapping[str, Manifest], until_ms: int | None, common: str) -> None:
    """Warn if a copy ends before the requested time, or before the others."""
    from broker.backup import selection
    from broker.backup.files import moment_text

    if until_ms is not None and until_ms > (end_ms := selection.common_time_ms(current)):
        print_notice(
            f"the backup is complete only up to {moment_text(end_ms)}: messages between then and "
            "the requested time may be missing"
        )
    if not selection.end_together(current, until_ms):
        print_notice(
            f"the copies of {', '.join(current)} end at different times, so a message that was "
            f"passing between them may be in none; `{common}` ends them together"
        )


def _name_standby_sites(configs: Sequence[BrokerConfig]) -> None:
    if standing := {it.site for each in configs for it in each.replicas if it.standby}:
        print_notice(
            f"the replicas in {', '.join(sorted(standing))} begin as standbys, whatever switches "
            "preceded the backup: restore them too, from the same backup"
        )


def _warn_of_shorter_retention(
    manifests: Mapping[str, Manifest], configs: Sequence[BrokerConfig]
) -> None:
    for name, hours in sorted({(each.broker_name, each.store.retention_hours) for each in configs}):
        former_hours = max(manifests[name].retentions, default=0) / 3_600_000
        if hours < former_hours:
            print_notice(
                f"{name} had store.retention_hours={former_hours:g}, but the new settings have "
                f"{hours:g}: state the former value before the first start; otherwise older "
                "messages stay only if the setting is omitted and the backup records it"
            )


def _restore_all(
    source: Path,
    manifests: Mapping[str, Manifest],
    configs: Sequence[BrokerConfig],
    until_ms: int | None,
    *,
    is_quiet: bool,
    forgotten: Collection[str] = (),
    ignores_clock_errors: bool = False,
) -> None:
    """Restore the replicas. If one fails, none remains: all need the same backup and time."""
    from broker.backup.files import BackupError
    from broker.backup.generations import newest_manifest
    from broker.backup.point_in_time import OutOfReachError
    from broker.backup.restore import discard_restored, restore_replica

    restored: list[BrokerConfig] = []
    now_ms = int(time.time() * 1000)  # one for all, because a higher term deposes the first leader
    try:
        for settings in configs:
            name = settings.broker_name
            try:
                restore_replica(
                    source / name,
                    settings,
                    until_ms=until_ms,
                    ignores_clock_errors=ignores_clock_errors,
                    is_forgotten=name in forgotten,
                    restored_ms=now_ms,
                )
            except OutOfReachError as error:
                raise OutOfReachError(f"{name}: {error}") from error
            restored.append(settings)
            if newest_manifest(source / name) != manifests[name]:
                raise BackupError(f"a backup has updated {source} meanwhile: restore it again")
            if not is_quiet:
                print_line(f"{settings.replica_id}: restored in {settings.data_directory}")
    except BaseException:
        for settings in restored:
            discard_restored(settings)
            print_notice(f"{settings.replica_id}: the restored data is removed again")
        raise


def _running(settings: BrokerConfig) -> dict[str, dict[str, str]]:
    """Return the runtime information of the broker group's responding replicas, by ID."""
    listed = {entry.id: entry.address for entry in settings.replicas}
    running = _responding(listed)
    unlisted = {  # added or moved since the settings were written
        name: address
        for table in running.values()
        for name, address in probe.member_addresses(table).items()
        if name not in running and address != listed.get(name)
    }
    return running | _responding(unlisted)


def _responding(addresses: dict[str, str]) -> dict[str, dict[str, str]]:
    """Ask replicas concurrently, since those of a lost site each take a timeout."""
    with ThreadPoolExecutor() as pool:
        tables = zip(addresses, pool.map(probe.broker_runtime, addresses.values()), strict=True)
        return {name: table for name, table in tables if table is not None}


def _leaders(running: dict[str, dict[str, str]]) -> list[dict[str, str]]:
    """Return the replicas that claim to be the leader. Briefly there may be two."""
    return [table for table in running.values() if table.get("raftServing") == "true"]


def _back_up_survivor(name: str, target: Path, found: list[BrokerConfig]) -> None:
    """Back up one surviving replica and print the next recovery steps."""
    from broker.backup.create import back_up_survivor, check_source, last_written_s
    from broker.backup.manifest import NAME

    settings = next((settings for settings in found if settings.replica_id == name), None)
    if settings is None:
        names = ", ".join(settings.replica_id for settings in found)
        raise UsageError(f"there is no replica {name} here, only {names}")
    group = settings.broker_name
    deadline = time.monotonic() + SETTLE_S
    while leaders := _leaders(running := _running(settings)):
        if time.monotonic() > deadline:
            text = f"{group} has a leader, {leaders[0]['replicaId']}: omit --survivor"
            raise CommandError(text)
        time.sleep(0.5)  # a leader that has just lost its majority may not have noticed yet
    if own := running.get(name, {}):
        check_source(settings, int(own.get("raftIncarnation", 0)), own.get("raftDirectoryId"))
    manifest = back_up_survivor(
        settings,
        target / group,
        durable_index=int(own.get("durableIndex", 0)),
        progress=_Progress(group),
    )
    if not manifest.last_term:
        (target / group / NAME).unlink()  # a restore of this copy would be an empty broker group
        raise CommandError(
            f"{name} is not a survivor: its data directory is new, and has no entry of {group}; "
            "name a replica that has kept its data, or restore a backup"
        )
    written = datetime.fromtimestamp(last_written_s(settings)).astimezone()
    print_line(
        f"{group}: everything that {name} holds is in {target / group}, up to entry "
        f"{manifest.last_index} of term {manifest.last_term}"
    )
    print_line(
        f"its log was last written at {written.isoformat(timespec='seconds')}: "
        "messages that only the lost replicas stored are missing from the backup"
    )
    print_line(
        "if other replicas are left, back them up too, and use the copy with the highest term, "
        "then the highest entry"
    )
    print_line(
        f"then stop the rest of {group} permanently, move its data away, and create a new "
        "broker group:"
    )
    print_line(
        f"    {command_line('restore', str(target), cluster='PLAN')}      on each host of the plan"
    )


class _Progress:
    """A callback that periodically prints the progress of a copy."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._next_s = time.monotonic() + _PROGRESS_S

    def __call__(self, done: int, total: int) -> None:
        if time.monotonic() >= self._next_s:
            self._next_s = time.monotonic() + _PROGRESS_S
            print_notice(f"{self._name}: {done >> 20} of {total >> 20} MiB")


def _configs(
    data: Path | None, config: Path | None, cluster: Path | None, replica: str | None
) -> Iterator[BrokerConfig]:
    """Yield the settings of the replicas that the options select."""
    from broker.config import load_broker_config

    _check_one_source(data, config, cluster)
    if config is not None:
        yield use_replica_credentials(load_broker_config(config))
    elif cluster is not None:
        from broker.cluster.local_addresses import own_hosts
        from cli.cluster.plan_host import select_entry

        planned = use_plan_credentials(read_plan(cluster.absolute()))
        entries = list(planned.replicas())
        if replica is not None:
            entries = [select_entry(entries, replica, "--replica")]
        else:
            here = own_hosts([option.host for option in entries])
            entries = [option for option in entries if option.host in here]
        if not entries:
            raise UsageError(f"no replica of {cluster} is on this host; name one with --replica")
        for entry in entries:
            yield planned.config(entry, data_directory=planned.locate_data(entry))
    else:
        home = data or DEFAULT_DATA
        layout = load_layout(home)
        if layout is None:
            raise UsageError(f"{home} holds no cluster; see --data, --config and --cluster")
        yield from _local_configs(home, layout)


def _check_one_source(*options: Path | None) -> None:
    if sum(option is not None for option in options) > 1:
        raise UsageError("give one of --data, --config and --cluster")


def _local_configs(data: Path, layout: LocalLayout) -> Iterator[BrokerConfig]:
    from broker.config import load_broker_config

    for _, entry in layout.replicas():
        yield load_broker_config(data / entry.id / "broker.toml")


def _by_group(configs: Iterator[BrokerConfig]) -> dict[str, list[BrokerConfig]]:
    found: dict[str, list[BrokerConfig]] = {}
    for settings in configs:
        found.setdefault(settings.broker_name, []).append(settings)
    return found


def _committed_index(here: list[BrokerConfig]) -> int:
    """Return the commit index of the leader that a local replica follows, or else its own, or 0."""
    for settings in here:
        if (own := probe.broker_runtime(settings.replica.address)) is not None:
            leader_id = own.get("raftLeader", "")
            addresses = {entry.id: entry.address for entry in settings.replicas}
            address = (addresses | probe.member_addresses(own)).get(leader_id)
            if address is not None and leader_id != settings.replica_id:
                return int((probe.broker_runtime(address) or own).get("commitIndex", 0))
            return int(own.get("commitIndex", 0))
    return 0


def _source(
    name: str, here: list[BrokerConfig], earlier: str
) -> tuple[BrokerConfig, dict[str, str], dict[str, dict[str, str]]]:
    """Return the replica to back up, and the runtime information of the leader and of all.

    Prefer the replica of the previous backup, so that the copy is incremental, then the leader.
    """
    running = _running(here[0])
    # A replica that has missed a forced switch has another log, whatever its term.
    switched = {each: read_roles(table).switched_ms for each, table in running.items()}
    running = {each: running[each] for each in running if switched[each] == max(switched.values())}
    leaders = _leaders(running)
    if not leaders:
        raise CommandError(
            f"{name} has no leader, so its commit index is unknown; see `dledger status`"
        )
    leader = max(leaders, key=lambda table: int(table.get("raftTerm", 0)))
    _check_leadership(name, leader, running)
    mine = [settings for settings in here if settings.replica_id in running]
    if not mine and any(settings.replica_id in switched for settings in here):
        raise CommandError(f"cannot back up {name}: its replica here has missed a forced switch")
    if not mine:
        raise CommandError(
            f"cannot back up {name}: none of its replicas is running on this machine"
        )
    wanted = (earlier, leader.get("replicaId"))
    chosen = next((s for each in wanted for s in mine if s.replica_id == each), mine[0])
    return chosen, leader, running


def _check_leadership(
    name: str, leader: dict[str, str], running: dict[str, dict[str, str]]
) -> None:
    """Refuse a leader that may have been deposed, since its commit index could be stale."""
    voters = leader.get("raftVoters", "").split(";")
    term = int(leader.get("raftTerm", 0))
    confirming = [v for v in voters if v in running and int(running[v].get("raftTerm", 0)) <= term]
    if 2 * len(confirming) <= len(voters):
        raise CommandError(
            f"only {len(confirming)} of {len(voters)} voters confirm that {leader['replicaId']} "
            f"leads {name}, so the backup might be incomplete; try again when a majority responds"
        )


def _wait_replicated(settings: BrokerConfig, commit_index: int) -> dict[str, str]:
    """Return a replica's runtime information once it has stored and committed `commit_index`."""
    deadline = time.monotonic() + SETTLE_S
    while True:
        table = probe.broker_runtime(settings.replica.address) or {}
        # The durable index alone may count entries of a deposed leader.
        reached = min(int(table.get(key, 0)) for key in ("durableIndex", "commitIndex"))
        # A replica without a leader may hold the log of another restore.
        if reached >= commit_index and table.get("raftLeader"):
            return table
        if time.monotonic() > deadline:
            raise CommandError(
                f"cannot back up {settings.replica_id}: it is too far behind its leader"
            )
        time.sleep(0.05)


def _check_not_running(settings: BrokerConfig) -> None:
    """Refuse a restore if a broker group with the same name or address is running."""
    name = settings.broker_name
    for nameserver in settings.nameservers:
        addresses = (probe.cluster_addresses(nameserver) or {}).get(name, {})
        alive = [address for address in addresses.values() if probe.broker_runtime(address)]
        if alive:
            raise CommandError(
                f"a broker group {name} runs at {alive[0]} and is registered with the "
                f"nameserver {nameserver}, which would confuse it with the restored "
                "broker group of the same name: use other nameservers, or stop the "
                "running broker group permanently"
            )
    if probe.broker_runtime(settings.replica.address) is not None:
        raise CommandError(f"another process already serves at {settings.replica.address}")


def _check_in_backup(source: Path, groups: Sequence[str], name: str) -> None:
    if name not in groups:
        raise UsageError(
            f"{source} has no broker group {name}, only {', '.join(groups)}: if it "
            "was backed up on another machine, copy its folder into this one"
        )


def _plan_local(
    data: Path,
    source: Path,
    manifests: Mapping[str, Manifest],
    replicas: int,
    port_base: int | None,
) -> LocalLayout:
    if load_layout(data) is not None:
        raise UsageError(f"{data} already holds a cluster; restore into a new folder")
    groups = sorted(manifests)
    names = [group_name(number) for number in range(GROUPS_MAX)]
    cluster = {name for each in manifests.values() if each.cut for name in each.cut.groups}
    count = len(groups)
    end = max((number + 1 for number, name in enumerate(names) if name in manifests), default=0)
    if sorted(cluster.intersection(names[:end])) == groups:
        count = end  # retired broker groups have left gaps in the names
    spec = ClusterSpec(groups=count, replicas=replicas)
    layout = plan(spec if port_base is None else replace(spec, port_base=port_base))
    for name in [name for name in names[:count] if name not in groups][: count - len(groups)]:
        layout = without_group(layout, name)
    for group in layout.groups:
        _check_in_backup(source, groups, group.name)
    return layout


def _until_ms(until: str | None, ignores_clock_errors: bool) -> int | None:
    if ignores_clock_errors and until is None:
        raise UsageError("--ignore-clock-errors requires --until")
    return None if until is None else parse_moment_ms(until, "--until")
