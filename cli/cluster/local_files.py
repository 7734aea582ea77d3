"""The files of a local cluster: its layout and each broker's configuration.

DIR/cluster.json    the layout, and the path of DIR when it was last written
DIR/lock            held by a command while it starts, stops or changes the cluster
DIR/restoring       exists until `dledger restore` has ended
DIR/nameserver-0/{pid,nameserver.log,key-values.json}
DIR/broker-a-0/{broker.toml,pid,broker.log,log/,state/}
"""

from __future__ import annotations

import json
import os
import time
import tomllib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from cli.cluster.layout import (
    ClusterSpec,
    GroupLayout,
    LocalLayout,
    NameserverLayout,
    ReplicaLayout,
    find_group,
    next_port,
    on_host,
    with_replicas,
    without_nones,
)
from cli.errors import CommandError, UsageError
from dledger.clock import Clock
from dledger.config import expand_path, read_config_text, read_toml, render_toml
from dledger.errors import ConfigError
from dledger.runtime.file_locks import try_lock
from dledger.runtime.private_files import PRIVATE, make_folder, make_private, write_atomic
from store.durable_io import sync_directory

FORMAT_VERSION = 1
LOCK_NAME = "lock"
_SHARED_HOST = "127.0.0.2"
_RESTORING = "restoring"
_POLL_S = 0.03
# The keys of broker.toml that a new replica does not take from an existing one.
_OWN_SETTINGS = frozenset(
    {
        "broker_name",
        "replica_id",
        "replicas",
        "data_directory",
        "listen_port",
        "grpc_port",
        "grpc_advertised_address",
        "metrics_port",
        "shared_address",
    }
)


def layout_path(directory: Path) -> Path:
    """Return the path of a data directory's layout file."""
    return directory / "cluster.json"


@contextmanager
def locked(directory: Path, clock: Clock, wait_s: float = 0.0) -> Iterator[None]:
    """Lock a data directory against other commands.

    Raises:
        CommandError: The lock was not acquired within `wait_s`, or the directory is not writable.
    """
    with _writing(directory):
        lock_path = directory / LOCK_NAME
        handle = os.open(lock_path, os.O_RDWR | os.O_CREAT, PRIVATE)
        make_private([lock_path, layout_path(directory)])
    try:
        deadline = clock.monotonic() + wait_s
        while not try_lock(handle):
            if clock.monotonic() >= deadline:
                text = "another `dledger` command is starting or stopping the cluster in"
                raise CommandError(f"{text} {directory}")
            time.sleep(_POLL_S)
        yield
    finally:
        os.close(handle)


def is_log_locked(home: Path) -> bool:
    """Return whether a process has locked the log in a replica's directory. Writes nothing."""
    try:
        with (home / "log" / "LOCK").open("rb") as file:
            return not try_lock(file.fileno())
    except OSError:  # there is no log yet, or the replica's start reports the error
        return False


@contextmanager
def _writing(directory: Path) -> Iterator[None]:
    """Create a data directory, and report a failure of the block to write to it."""
    try:
        make_folder(directory)
        yield
    except OSError as error:
        raise CommandError(f"cannot write {directory}: {error.strerror or error}") from error


def save_layout(
    directory: Path, layout: LocalLayout, *, new_replicas: Collection[str] | None = None
) -> None:
    """Write each broker's configuration and then, durably, the layout.

    Args:
        directory: The data directory.
        layout: The layout to save.
        new_replicas: The replicas whose configuration is written, or None for all. The user may
            have edited the others.

    Raises:
        CommandError: The directory is not writable.
    """
    try:
        str(directory).encode()
    except UnicodeEncodeError:
        text = "must have a name in UTF-8, because the path is stored in broker.toml"
        raise UsageError(f"{directory} {text}") from None
    with _writing(directory):
        for entry in layout.nameservers:
            make_folder(directory / entry.id)
        if new_replicas is None:
            new_replicas = [replica.id for _, replica in layout.replicas()]
        for group, replica in layout.replicas():
            if replica.id not in new_replicas:
                continue
            home = directory / replica.id
            make_folder(home)
            shared = (
                None if layout.exposed_host else _shared_address(directory, group, new_replicas)
            )
            own = broker_settings(layout, group, replica, home, shared)
            text = render_toml({**own, **_inherited(directory, layout, group, new_replicas)})
            write_atomic(home / "broker.toml", text.encode())
        content = {
            "version": FORMAT_VERSION,
            "directory": str(directory),
            **asdict(layout, dict_factory=without_nones),  # for older versions
        }
        write_atomic(layout_path(directory), json.dumps(content, indent=2).encode() + b"\n")


@contextmanager
def restoring(directory: Path, layout: LocalLayout) -> Iterator[None]:
    """Save a layout whose replicas the block restores. Until it has, the cluster cannot start.

    If the block raises, it must have removed the data that it restored.

    Raises:
        CommandError: The directory is not writable.
    """
    marker = directory / _RESTORING
    with _writing(directory):
        write_atomic(marker, b"")
    try:
        save_layout(directory, layout)
        yield
    except BaseException:
        layout_path(directory).unlink(missing_ok=True)
        raise
    finally:
        marker.unlink()
        sync_directory(directory)  # or a power failure could bring the marker back


def follow_move(directory: Path, layout: LocalLayout) -> None:
    """Point `data_directory` in each `broker.toml` to a moved or copied directory.

    A `data_directory` that the user has set to another location is left unchanged.

    Args:
        directory: The resolved current path of the data directory.
        layout: The layout stored in it.

    Raises:
        CommandError: A file cannot be read or written.
    """
    try:
        written_in = json.loads(layout_path(directory).read_bytes()).get("directory")
        if written_in == str(directory):
            return
        for _, replica in layout.replicas():
            home = directory / replica.id
            text = read_config_text(home / "broker.toml")
            named = Path(tomllib.loads(text)["data_directory"])
            if _was_previous_path(named, home, written_in):
                write_atomic(home / "broker.toml", _with_data_directory(text, home).encode())
        save_layout(directory, layout, new_replicas=[])
    except (OSError, ValueError, KeyError, ConfigError) as error:
        raise CommandError(
            f"cannot update the cluster's files after the move to {directory}: {error}"
        ) from error


def save_hosts(directory: Path, layout: LocalLayout) -> None:
    """Save a layout whose `exposed_host` has changed, keeping the replicas' other settings.

    Raises:
        CommandError: A file cannot be read or written.
    """
    import tomlkit

    try:
        for group, replica in layout.replicas():
            path = directory / replica.id / "broker.toml"
            document: Any = tomlkit.parse(read_config_text(path))
            document["listen_host"] = layout.listen_host
            for entry in document["replicas"]:
                entry["address"] = on_host(entry["address"], layout.client_host)
            if layout.exposed_host:  # other machines cannot reach it, and its port is taken
                document.pop("shared_address", None)
            else:
                document["shared_address"] = on_host(group.replicas[0].address, _SHARED_HOST)
            write_atomic(path, document.as_string().encode())
    except (OSError, ValueError, KeyError, ConfigError) as error:
        raise CommandError(f"cannot change the addresses in {directory}: {error}") from error
    save_layout(directory, layout, new_replicas=[])


def add_grpc_ports(
    directory: Path, layout: LocalLayout, is_free: Callable[[int], bool]
) -> LocalLayout:
    """Assign a gRPC port to each replica that has none, and return the new layout.

    A port already set in `broker.toml` is kept. No other port changes.

    Args:
        directory: The data directory.
        layout: The layout stored in it.
        is_free: Returns whether a port can be bound.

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
            text = read_config_text(path)
            port = tomllib.loads(text).get("grpc_port")
            if port is None:
                port = next(each for each in range(port_after, 65_536) if is_free(each))
                port_after = port + 1
                # A top-level key must precede all tables.
                write_atomic(path, f"grpc_port = {port}\n{text}".encode())
            group = find_group(layout, group.name)
            changed = replace(replica, grpc_port=port)
            replicas = tuple(changed if each is replica else each for each in group.replicas)
            layout = with_replicas(layout, group, replicas)
        save_layout(directory, layout, new_replicas=[])
    except (OSError, ValueError, StopIteration, ConfigError) as error:
        raise CommandError(f"cannot add ports for gRPC in {directory}: {error}") from error
    return layout


def _was_previous_path(named: Path, home: Path, written_in: str | None) -> bool:
    """Return whether `named` was the replica's directory before the cluster was moved.

    Args:
        named: The `data_directory` in the replica's configuration.
        home: The replica's current directory.
        written_in: The previous path of the cluster's directory. Older versions omit it.
    """
    if named == home or named.name != home.name:
        return False
    if written_in is not None:
        return named.parent == Path(written_in)
    # The source of a copy has a broker.toml next to the data; a separate data disk does not.
    return (home / "log").exists() and (not named.exists() or (named / "broker.toml").exists())


def _with_data_directory(text: str, home: Path) -> str:
    """Return the text of a `broker.toml` with only `data_directory` changed."""
    import tomlkit  # only needed after a move, so `dledger up` usually skips the import

    document = tomlkit.parse(text)
    document["data_directory"] = str(home)
    return document.as_string()


def load_layout(directory: Path) -> LocalLayout | None:
    """Return the layout stored in a data directory, or None if there is none.

    Raises:
        CommandError: The layout file is unreadable or invalid, or a restore has not ended.
    """
    path = layout_path(directory)
    if os.path.exists(directory / _RESTORING):
        raise CommandError(
            f"the restore into {directory} has not ended; if it was interrupted, restore into a "
            "new directory"
        )
    try:
        content = json.loads(path.read_bytes())
        if content["version"] != FORMAT_VERSION:
            raise CommandError(f"{path} has version {content['version']}, not {FORMAT_VERSION}")
        return LocalLayout(
            cluster_name=content["cluster_name"],
            spec=ClusterSpec(**content["spec"]),
            nameservers=tuple(NameserverLayout(**entry) for entry in content["nameservers"]),
            groups=tuple(map(_group_layout, content["groups"])),
            joining=content.get("joining"),
            retired=tuple(map(_group_layout, content.get("retired", ()))),
            exposed_host=content.get("exposed_host"),
        )
    except FileNotFoundError:
        return None
    except OSError as error:
        raise CommandError(f"cannot read {path}: {error.strerror or error}") from error
    except (ValueError, KeyError, TypeError) as error:
        raise CommandError(f"{path} is not a cluster plan: {error}") from error


def _group_layout(content: Mapping[str, Any]) -> GroupLayout:
    replicas = tuple(ReplicaLayout(**entry) for entry in content["replicas"])
    return GroupLayout(name=content["name"], replicas=replicas)


def broker_settings(
    layout: LocalLayout,
    group: GroupLayout,
    replica: ReplicaLayout,
    home: Path,
    shared_address: str | None,
) -> dict[str, Any]:
    """Return the content of one replica's `broker.toml`."""
    settings: dict[str, Any] = {
        "cluster_name": layout.cluster_name,
        "broker_name": group.name,
        "replica_id": replica.id,
        "data_directory": str(home.resolve()),
        "listen_host": layout.listen_host,
        **({"grpc_port": replica.grpc_port} if replica.grpc_port else {}),
        **({"shared_address": shared_address} if shared_address else {}),
        "nameservers": [entry.address for entry in layout.nameservers],
        "replicas": [
            {"id": entry.id, "address": entry.address, "raft_address": entry.raft_address}
            for entry in group.replicas
        ],
    }
    return {**settings, **layout.spec.settings}


def configured_data(home: Path) -> Path:
    """Return the data directory that the `broker.toml` in a replica's directory names.

    Raises:
        CommandError: The file cannot be read.
    """
    named = _read_settings(home / "broker.toml").get("data_directory", home)
    return home / expand_path(str(named))  # the replica runs in `home`


def decided_variables(specs: Iterable[ClusterSpec]) -> frozenset[str]:
    """Return the environment variables that broker processes must not inherit.

    These variables would override a replica's identity or a setting in one of `specs`.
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


def _read_settings(path: Path) -> dict[str, object]:
    try:
        return read_toml(path)
    except ConfigError as error:
        raise CommandError(f"cannot read {path}: it {error.rule}") from error


def _inherited(
    directory: Path, layout: LocalLayout, group: GroupLayout, new_replicas: Collection[str]
) -> dict[str, Any]:
    """Return an existing replica's settings for a new replica of `group`.

    The user may have edited them, for example to turn on TLS and access control.
    """
    for other, replica in sorted(layout.replicas(), key=lambda pair: pair[0] is not group):
        path = directory / replica.id / "broker.toml"
        if replica.id not in new_replicas and path.exists():
            left_out = _OWN_SETTINGS if other is group else _OWN_SETTINGS | {"preferred_leader"}
            return {
                name: value for name, value in _read_settings(path).items() if name not in left_out
            }
    return {}


def _shared_address(
    directory: Path, group: GroupLayout, new_replicas: Collection[str]
) -> str | None:
    """Return the address at which RocketMQ's clients reach a broker group's current leader.

    For an existing broker group, return the shared address that its replicas already have, even
    None. It is not recomputed, because the replica that supplied the port may have been removed, or
    the user may have changed the address.

    A new broker group uses its first replica's port on 127.0.0.2, which is free whenever the
    replica's own address is. Where 127.0.0.2 does not exist (macOS), the leader runs without a
    shared address.
    """
    for other in group.replicas:
        path = directory / other.id / "broker.toml"
        if other.id not in new_replicas and path.exists():
            address = _read_settings(path).get("shared_address")
            return None if address is None else str(address)
    return on_host(group.replicas[0].address, _SHARED_HOST)
