"""The state mark: records whether the LMDB environment can be trusted at the next start.

The environment is written without syncing, so it is consistent only in the page cache. The cache
survives a killed process. It does not survive a reboot, or a volume that is cut off and mounted
again: the disk may then hold pages of different ages. While the environment is in use, the mark
holds the id of the page cache (`page_cache_id`). After a sync and a close it says `clean`. An
environment is trusted if its mark is clean or has the current id.

Layout: UTF-8 text, one field a line, the last one a CRC-32 of all before it:

    dledger-state 1
    boot_id <page cache id>
    clean 0|1
    checksums 1          absent after a release that does not update `data.sums`
    crc <8 hex digits>
"""

from __future__ import annotations

import errno
import os
import re
import zlib
from pathlib import Path
from typing import NamedTuple

from store.durable_io import open_file, sync_directory, sync_file

_HEAD = "dledger-state 1"
_CHECKSUMS = "checksums 1"
_BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")
_SYSFS = Path("/sys")
_MOUNTS_PATH = Path("/proc/self/mountinfo")
_FILE_SYSTEMS = ("ext4", "xfs")
_KERNEL_MIN = (4, 14)  # older kernels reuse sysfs inode numbers at once
_MARK_BYTES_MAX = 4096


class CleanMark(NamedTuple):
    """A record of whether the LMDB files can be trusted at the next start.

    It names the page cache that last held them, and says whether they were synced and closed, and
    whether their page checksums were kept up to date.
    """

    cache_id: str
    clean: bool
    has_checksums: bool = False

    def trusts(self, cache_id: str) -> bool:
        """Return whether the environment is intact, given the current page cache id.

        An unknown (empty) id never matches, so only a clean mark is trusted in that case.
        """
        return self.clean or (bool(cache_id) and self.cache_id == cache_id)


def page_cache_id(directory: Path) -> str:
    """Return an id that changes whenever the directory's files may have lost their page cache.

    ext4 and XFS create /sys/fs/TYPE/DEVICE when they load a superblock and remove it when they
    drop the superblock with its page cache. The inode number of that entry therefore identifies
    the cache. A mount id does not: it also changes with every new container or systemd service.
    The files of a tmpfs vanish with their page cache, so its device number is enough.

    Returns:
        The id, or "" if it is unknown: another file system, no sysfs, or an old kernel.
    """
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < _KERNEL_MIN:
        return ""
    try:
        boot_id = _BOOT_ID_PATH.read_text(encoding="ascii").strip()
        device = directory.stat().st_dev
        number = f"{os.major(device)}:{os.minor(device)}"
        if boot_id and not os.major(device) and _is_tmpfs(number):
            return f"{boot_id}/{number}"
        name = (_SYSFS / "dev/block" / number).readlink().name
        for file_system in _FILE_SYSTEMS:
            entry = _SYSFS / "fs" / file_system / name
            if boot_id and entry.exists():
                return f"{boot_id}/{entry.stat().st_ino}"
    except OSError:
        return ""
    return ""


def _is_tmpfs(device_number: str) -> bool:
    line = rb"^\d+ \d+ %s .* - tmpfs " % device_number.encode()
    return re.search(line, _MOUNTS_PATH.read_bytes(), re.MULTILINE) is not None


def encode_mark(mark: CleanMark) -> bytes:
    """Encode a `CleanMark` as the text of its file."""
    text = f"{_HEAD}\nboot_id {mark.cache_id}\nclean {int(mark.clean)}\n".encode()
    if mark.has_checksums:
        text += f"{_CHECKSUMS}\n".encode()
    return text + b"crc %08x\n" % zlib.crc32(text)


def decode_mark(data: bytes) -> CleanMark | None:
    """Decode a `CleanMark`, or return None if `data` is invalid."""
    text, separator, crc = data.rpartition(b"crc ")
    if not separator or crc != b"%08x\n" % zlib.crc32(text):
        return None
    head, boot_id, clean, *rest = (*text.decode("utf-8", "replace").split("\n"), "", "", "")
    if head != _HEAD or not boot_id.startswith("boot_id ") or clean not in ("clean 0", "clean 1"):
        return None
    return CleanMark(boot_id.removeprefix("boot_id "), clean == "clean 1", _CHECKSUMS in rest)


def read_mark(path: Path) -> CleanMark | None:
    """Read the clean-shutdown marker file. Return None if it is missing, damaged or unreadable."""
    try:
        with path.open("rb") as file:
            return decode_mark(file.read(_MARK_BYTES_MAX))
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EIO):
            raise
        return None


def write_mark(path: Path, mark: CleanMark) -> None:
    """Overwrite the clean-shutdown marker file in place, which also works on a full disk.

    Durability: synced on return. A crash leaves the old mark, the new mark, or a damaged mark,
    which is not trusted.
    """
    data = encode_mark(mark)
    is_new = not path.exists()
    descriptor = open_file(path, os.O_RDWR | os.O_CREAT)
    try:
        os.pwrite(descriptor, data, 0)
        os.ftruncate(descriptor, len(data))
        sync_file(descriptor)
    finally:
        os.close(descriptor)
    if is_new:
        sync_directory(path.parent)
