"""A backup of a group whose majority is lost for good, from a replica that is left.

It holds all that this replica has. What the lost ones alone acknowledged is missing; entries that
nobody ever acknowledged may be in it.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from broker.backup.create import BackupError, Progress, take_backup
from broker.backup.manifest import Manifest
from broker.cluster.raft_setup import describe
from broker.config import BrokerConfig
from dledger.raft.membership import stored_configuration
from store.filesystem import OsFileSystem
from store.log.members_file import load_members


def back_up_survivor(
    config: BrokerConfig, target: Path, *, progress: Progress | None = None
) -> Manifest:
    """Copies what a replica holds whose group has no leader any more, running or not.

    Args:
        config: Of the replica.
        target: A folder of this group's own.
        progress: Called now and then.

    Raises:
        BackupError: The replica has no data, or the folder holds something else.
        StoreError: A disk is full or fails, or the data is damaged.

    Durability: synced on return.
    """
    log = config.data_directory / "log"
    members = load_members(OsFileSystem(), log) if log.is_dir() else None
    if members is None:
        raise BackupError(f"{config.data_directory} holds no replica's data")
    found = describe(stored_configuration(members))
    return take_backup(config, target, found, taken_ms=int(time.time() * 1000), progress=progress)


def last_written_s(config: BrokerConfig) -> float:
    """Returns when a replica has written to its log last, in seconds since 1970."""
    with os.scandir(config.data_directory / "log") as entries:
        return max(
            (entry.stat().st_mtime for entry in entries if entry.name.isdigit()), default=0.0
        )
