"""Backup from a surviving replica after a broker group has permanently lost its quorum.

The backup contains the replica's whole log. Acknowledged entries that only the lost replicas had
are missing, and entries that were never acknowledged may be included.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from broker.backup.create import Progress, amend_manifest, take_backup
from broker.backup.files import BackupError
from broker.backup.manifest import Cut, Manifest
from broker.cluster.raft_setup import describe
from broker.config import BrokerConfig
from dledger.raft.membership import stored_configuration
from store.filesystem import OsFileSystem
from store.log.members_file import load_members


def back_up_survivor(
    config: BrokerConfig, target: Path, *, progress: Progress | None = None
) -> Manifest:
    """Back up a running or stopped replica whose broker group has no leader.

    Args:
        config: The replica's configuration.
        target: The broker group's backup directory.
        progress: Called after each segment.

    Raises:
        BackupError: The replica has no data, or the directory holds other data.
        StoreError: A disk is full or has failed, or the data is corrupt.

    Durability: synced on return.
    """
    log = config.data_directory / "log"
    members = load_members(OsFileSystem(), log) if log.is_dir() else None
    if members is None:
        raise BackupError(f"{config.data_directory} holds no replica's data")
    found = describe(stored_configuration(members))
    taken_ms = int(time.time() * 1000)
    manifest = take_backup(
        config, target, found, taken_ms=taken_ms, is_retention_known=False, progress=progress
    )
    return amend_manifest(target, manifest, cut=Cut(taken_ms, manifest.last_index, []))


def last_written_s(config: BrokerConfig) -> float:
    """Return the time of a replica's last log write, in seconds since the epoch."""
    with os.scandir(config.data_directory / "log") as entries:
        return max(
            (entry.stat().st_mtime for entry in entries if entry.name.isdigit()), default=0.0
        )
