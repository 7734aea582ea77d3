"""A data directory that is to join a group: made by `dledger replica rebuild` and `add-replica`.

    DATA/join        JSON: who this replica will be, and the group as its leader described it

It is read when the log is a new one; from then on the log's own files say who this replica is. The
old data lies beside, in `DATA/old-<time>/`, until somebody removes it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from broker.disk.install_marker import DONE_MARKER, MARKER
from dledger.errors import StoreError
from dledger.remoting.bodies.membership import GroupConfiguration
from dledger.runtime.private_files import hand_over, make_folder
from store.durable_io import make_directory, replace_file, sync_directory
from store.state.lmdb_env import store_errors

JOIN_FILE: Final = "join"
# What a replica keeps, and a rebuilt one must not find.
DATA_NAMES: Final = ("log", "state", "snapshots", MARKER, DONE_MARKER, JOIN_FILE)


class Joining(msgspec.Struct, frozen=True):
    """What the join file says."""

    replica_id: str
    incarnation: int
    configuration: GroupConfiguration


def read_joining(directory: Path) -> Joining | None:
    """Returns what a data directory was prepared for, None if it was not.

    Raises:
        StoreError: The file is damaged.
    """
    try:
        data = (directory / JOIN_FILE).read_bytes()
    except FileNotFoundError:
        return None
    try:
        return msgspec.json.decode(data, type=Joining)
    except msgspec.DecodeError as error:
        raise StoreError(f"{directory / JOIN_FILE} is damaged: {error}") from error


def move_aside(directory: Path, stamp: str) -> Path | None:
    """Moves a replica's data out of the way; returns where to, None if there was none.

    Nobody may have it open. Interrupted, it can be done again.
    """
    found = [directory / name for name in DATA_NAMES if (directory / name).exists()]
    if not found:
        return None
    aside = directory / f"old-{stamp}"
    with store_errors(directory):
        make_folder(aside)
        hand_over(aside)
        for path in found:
            path.rename(aside / path.name)
        sync_directory(aside)
        sync_directory(directory)
    return aside


def write_joining(directory: Path, joining: Joining) -> None:
    """Prepares an empty data directory. Durability: synced on return."""
    is_new = not directory.exists()
    with store_errors(directory):
        make_directory(directory)
        replace_file(directory / JOIN_FILE, msgspec.json.encode(joining))
        hand_over(directory if is_new else directory / JOIN_FILE)
