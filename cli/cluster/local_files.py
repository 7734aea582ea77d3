"""The files of a cluster on this machine: its plan, and the configuration of each broker.

DIR/cluster.json                     the plan, and where DIR lay when it was last written;
                                     `up` on an existing directory follows it
DIR/nameserver-0/{pid,nameserver.log,key-values.json}
DIR/broker-a-0/{broker.toml,pid,broker.log,log/,state/}
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from cli.cluster.layout import (
    HOST,
    ClusterSpec,
    GroupPlace,
    LocalLayout,
    NameserverPlace,
    ReplicaPlace,
    find_group,
    next_port,
    with_replicas,
    without_nones,
)
from cli.errors import CommandError, UsageError
from dledger.config import render_toml
from dledger.runtime.private_files import make_folder, write_whole

FORMAT_VERSION = 1


def layout_path(directory: Path) -> Path:
    """Returns where a data directory keeps its plan."""
    return directory / "cluster.json"


def save_layout(
    directory: Path, layout: LocalLayout, *, new_replicas: Collection[str] | None = None
) -> None:
    """Writes the plan and each broker's configuration; the plan last, and durably.

    Args:
        directory: The data directory.
        layout: The plan.
        new_replicas: Only these get a configuration; that of others may have been edited. All if
            None.

    Raises:
        CommandError: The directory cannot be written.
    """
    try:
        str(directory).encode()
    except UnicodeEncodeError:
        text = "must have a name in UTF-8, or its brokers' configuration cannot tell it"
        raise UsageError(f"{directory} {text}") from None
    try:
        make_folder(directory)
        for place in layout.nameservers:
            make_folder(directory / place.id)
        if new_replicas is None:
            new_replicas = [replica.id for _, replica in layout.replicas()]
        for group, replica in layout.replicas():
            if replica.id not in new_replicas:
                continue
            home = directory / replica.id
            make_folder(home)
            shared = _shared_address(directory, group, new_replicas)
            text = render_toml(broker_settings(layout, group, replica, home, shared))
            write_whole(home / "broker.toml", text.encode())
        content = {
            "version": FORMAT_VERSION,
            "directory": str(directory),
            **asdict(layout, dict_factory=without_nones),  # earlier versions know fewer fields
        }
        write_whole(layout_path(directory), json.dumps(content, indent=2).encode() + b"\n")
    except OSError as error:
        raise CommandError(f"cannot write {directory}: {error.strerror or error}") from error


def follow_move(directory: Path, layout: LocalLayout) -> None:
    """Makes the replicas of a directory that was moved or copied use the data that lies in it.

    Their `broker.toml` names the place where it was written. Whoever has put the data somewhere
    else on purpose is left alone.

    Args:
        directory: Where the data directory lies now, resolved.
        layout: Its plan.

    Raises:
        CommandError: A file cannot be read or written.
    """
    try:
        written_in = json.loads(layout_path(directory).read_bytes()).get("directory")
        if written_in == str(directory):
            return
        for _, replica in layout.replicas():
            home = directory / replica.id
            text = (home / "broker.toml").read_text(encoding="utf-8")
            named = Path(tomllib.loads(text)["data_directory"])
            if _was_home(named, home, written_in):
                write_whole(home / "broker.toml", _with_data_directory(text, home).encode())
        save_layout(directory, layout, new_replicas=[])
    except (OSError, ValueError, KeyError) as error:
        raise CommandError(f"cannot follow the move to {directory}: {error}") from error


def add_grpc_ports(
    directory: Path, layout: LocalLayout, is_free: Callable[[int], bool]
) -> LocalLayout:
    """Gives the replicas of an older plan a port for gRPC clients each; moves no other port.

    Args:
        directory: The data directory.
        layout: Its plan.
        is_free: Whether a port can be bound.

    Returns:
        The plan as it is now. Whoever has set the port in a `broker.toml` is right.

    Raises:
        CommandError: A file cannot be read or written.
    """
    if all(replica.grpc_port is not None for _, replica in layout.replicas()):
        return layout
    port_after = next_port(layout, 1)
    try:
        for group, replica in list(layout.replicas()):
            if replica.grpc_port is not None:
                continue
            path = directory / replica.id / "broker.toml"
            text = path.read_text(encoding="utf-8")
            port = tomllib.loads(text).get("grpc_port")
            if port is None:
                port = next(each for each in range(port_after, 65_536) if is_free(each))
                port_after = port + 1
                # Before all sections.
                write_whole(path, f"grpc_port = {port}\n{text}".encode())
            group = find_group(layout, group.name)
            changed = replace(replica, grpc_port=port)
            replicas = tuple(changed if each is replica else each for each in group.replicas)
            layout = with_replicas(layout, group, replicas)
        save_layout(directory, layout, new_replicas=[])
    except (OSError, ValueError, StopIteration) as error:
        raise CommandError(f"cannot add ports for gRPC in {directory}: {error}") from error
    return layout


def _was_home(named: Path, home: Path, written_in: str | None) -> bool:
    """Whether a replica's configuration names the folder that is `home` now, where it was before.

    Args:
        named: The data directory in the configuration.
        home: The replica's folder now.
        written_in: Where the plan was written; earlier versions did not note it.
    """
    if named == home or named.name != home.name:
        return False
    if written_in is not None:
        return named.parent == Path(written_in)
    # The original's folder has a configuration beside the data; another disk has data only.
    return (home / "log").exists() and (not named.exists() or (named / "broker.toml").exists())


def _with_data_directory(text: str, home: Path) -> str:
    """Returns a configuration with another data directory and all else as somebody has left it."""
    lines = text.splitlines(keepends=True)
    [at] = [number for number, line in enumerate(lines) if line.startswith("data_directory")]
    lines[at] = render_toml({"data_directory": str(home)})
    return "".join(lines)


def load_layout(directory: Path) -> LocalLayout | None:
    """Returns the plan of a data directory, or `None` if it holds none.

    Raises:
        CommandError: There is one, but it cannot be read.
    """
    path = layout_path(directory)
    try:
        content = json.loads(path.read_bytes())
        if content["version"] != FORMAT_VERSION:
            raise CommandError(f"{path} has version {content['version']}, not {FORMAT_VERSION}")
        return LocalLayout(
            cluster_name=content["cluster_name"],
            spec=ClusterSpec(**content["spec"]),
            nameservers=tuple(NameserverPlace(**place) for place in content["nameservers"]),
            groups=tuple(
                GroupPlace(
                    name=group["name"],
                    replicas=tuple(ReplicaPlace(**place) for place in group["replicas"]),
                )
                for group in content["groups"]
            ),
        )
    except FileNotFoundError:
        return None
    except OSError as error:
        raise CommandError(f"cannot read {path}: {error.strerror or error}") from error
    except (ValueError, KeyError, TypeError) as error:
        raise CommandError(f"{path} is not a cluster plan: {error}") from error


def broker_settings(
    layout: LocalLayout,
    group: GroupPlace,
    replica: ReplicaPlace,
    home: Path,
    shared_address: str | None,
) -> dict[str, Any]:
    """Returns the content of one replica's `broker.toml`."""
    settings: dict[str, Any] = {
        "cluster_name": layout.cluster_name,
        "broker_name": group.name,
        "replica_id": replica.id,
        "data_directory": str(home.resolve()),
        "listen_host": HOST,
        **({"grpc_port": replica.grpc_port} if replica.grpc_port else {}),
        **({"shared_address": shared_address} if shared_address else {}),
        "nameservers": [place.address for place in layout.nameservers],
        "replicas": [
            {"id": place.id, "address": place.address, "raft_address": place.raft_address}
            for place in group.replicas
        ],
    }
    return {**settings, **layout.spec.settings}


def decided_variables(specs: Iterable[ClusterSpec]) -> frozenset[str]:
    """Returns the variables that brokers must not get, since they would overrule a decision.

    Args:
        specs: What was asked for; what else a replica needs to be itself is always decided.
    """
    identity = dict.fromkeys(("broker_name", "replica_id", "data_directory", "replicas"))
    settings = [identity, *(spec.settings for spec in specs)]
    return frozenset(name for each in settings for name in _variables("DLEDGER_BROKER", each))


def _variables(prefix: str, settings: Mapping[str, Any]) -> Iterator[str]:
    for name, value in settings.items():
        variable = f"{prefix}__{name.upper()}"
        if isinstance(value, Mapping):
            yield from _variables(variable, value)
        else:
            yield variable


def _shared_address(
    directory: Path, group: GroupPlace, new_replicas: Collection[str]
) -> str | None:
    """Returns where official clients find whoever leads a group.

    What the group's other replicas have, `None` included: the replica that gave it its port may
    have been removed since, and somebody may have chosen another. For a new group the port of the
    first replica, on another loopback address: free wherever that one is. Where there is no such
    address (macOS), the leader goes without.
    """
    for other in group.replicas:
        if other.id in new_replicas:
            continue
        path = directory / other.id / "broker.toml"
        try:
            settings = tomllib.loads(path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            continue
        except ValueError as error:
            raise CommandError(f"cannot read {path}: {error}") from error
        address: str | None = settings.get("shared_address")
        return address
    return f"127.0.0.2:{group.replicas[0].address.rpartition(':')[2]}"
