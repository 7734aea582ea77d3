"""A read-only integrity check of a whole log."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from dledger.errors import CorruptRecordError, DiskFailureError, DiskFullError, StoreError
from store.durable_io import NO_SPACE_ERRNOS
from store.filesystem import FileSystem, OsFileSystem
from store.log import recovery
from store.log.config import StoreConfig
from store.log.durable_mark import DurableMark


@dataclass(frozen=True, kw_only=True)
class VerifyReport:
    """The result of an integrity check.

    Attributes:
        record_count: Number of valid records before the first problem.
        size_bytes: Total size of the valid records.
        problem: The first corruption found, or None.
        torn_tail_at: Physical offset of a torn tail, which opening the log would truncate.
    """

    record_count: int
    size_bytes: int
    problem: CorruptRecordError | None
    torn_tail_at: int | None


def verify_directory(
    directory: Path | str,
    config: StoreConfig | None = None,
    fs: FileSystem | None = None,
    *,
    progress: recovery.Progress | None = None,
) -> VerifyReport:
    """Validate every record without modifying the log, which may be open in another process.

    Raises:
        DiskFailureError: The files cannot be read.

    Cost: blocks while it reads the whole log.
    """
    directory, config, fs = Path(directory), config or StoreConfig(), fs or OsFileSystem()
    found = recovery.ScanResult()
    problem: CorruptRecordError | None = None
    try:
        mark_offset = DurableMark.peek(fs, directory)
        recovery.scan_log(
            fs, directory, config, mark_offset, into=found, everything=True, progress=progress
        )
    except CorruptRecordError as error:
        problem = error
    except OSError as error:
        raise open_error(directory, error) from error
    finally:
        for segment in found.segments + found.dropped:
            segment.close()
    return VerifyReport(
        record_count=found.record_count,
        size_bytes=sum(segment.length for segment in found.segments),
        problem=problem,
        torn_tail_at=found.cut_at,
    )


def open_error(directory: Path, error: OSError) -> StoreError:
    """Convert an `OSError` from opening a log into a `StoreError`."""
    if error.errno in NO_SPACE_ERRNOS:
        return DiskFullError(f"no space to open the log in {directory}: {error}")
    return DiskFailureError(f"cannot use {directory}: {error}")
