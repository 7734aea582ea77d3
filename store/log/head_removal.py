"""Removal of the *head* of the oldest segment: its records before a physical offset.

Replicas end their segments at different offsets, so retention may release only the head of one.
Damage there cannot be repaired once the peers have deleted it. The rest of the segment is then
copied unchanged, with its checksums, to a new segment that replaces it:

1. `copy_rest` writes and syncs a temporary file.
2. The caller records the new start in the durable mark.
3. `publish_rest` renames the file to a segment.
4. The caller deletes the old segment. After a crash, recovery does.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from store.filesystem import FileSystem
from store.log.segment import segment_name

COPY_NAME = "segment.tmp"
_STEP_BYTES = 1 << 20


def copy_rest(fs: FileSystem, directory: Path, base: int, start: int, end: int) -> None:
    """Copy the physical offsets [start, end) out of the segment at `base`. Blocks.

    Bytes that a truncated file lacks become zeros, which are repaired like other damage.

    Raises:
        OSError: The disk failed or is full. No copy is left.

    Durability: synced on return.
    """
    discard_rest(fs, directory)
    try:
        with contextlib.ExitStack() as stack:
            stack.callback(fs.close, source := fs.open(directory / segment_name(base)))
            stack.callback(fs.close, target := fs.create(directory / COPY_NAME, end - start))
            for offset in range(start, end, _STEP_BYTES):
                if data := fs.read(source, offset - base, min(_STEP_BYTES, end - offset)):
                    fs.write(target, offset - start, [data])
            fs.sync(target)
    except OSError:
        discard_rest(fs, directory)
        raise


def publish_rest(fs: FileSystem, directory: Path, start: int) -> None:
    """Make the copy the segment at `start`.

    Durability: synced on return.
    """
    fs.rename(directory / COPY_NAME, directory / segment_name(start))
    fs.sync_directory(directory)


def discard_rest(fs: FileSystem, directory: Path) -> None:
    """Delete the copy, if there is one."""
    with contextlib.suppress(FileNotFoundError):
        fs.remove(directory / COPY_NAME)
