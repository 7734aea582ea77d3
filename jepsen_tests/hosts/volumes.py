"""Replica storage: plain directories, or disk images that can simulate power loss.

An image is an ext4 file system in a sparse file on a tmpfs, mounted through a loop device. A copy
of the file, taken while its writer is stopped, equals the disk after a power loss: it contains the
synced data and none of the unsynced data.
"""

from __future__ import annotations

import os
import shutil
import time
import uuid
from functools import partial
from pathlib import Path
from typing import Protocol

from jepsen_tests.hosts.cleanup import CleanUp
from jepsen_tests.hosts.shell import HarnessError, run_tool, try_tool

IMAGE_BYTES = 768 * 1024 * 1024
_BALLAST = "ballast"
_BUSY_S = 2.0  # time for a killed process to release its files
_BOOT_ID = "/proc/sys/kernel/random/boot_id"


class Volumes(Protocol):
    """The replicas' disks."""

    kind: str

    def directory(self, replica: str) -> Path:
        """Return a replica's data directory."""
        ...

    def command_prefix(self, replica: str) -> tuple[str, ...]:
        """Return the prefix for a replica's command."""
        ...


class FolderVolumes:
    """Plain data directories next to the configuration."""

    kind = "folder"

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def directory(self, replica: str) -> Path:
        """Return a replica's data directory."""
        return self._directory / replica

    def command_prefix(self, replica: str) -> tuple[str, ...]:
        """Return an empty prefix."""
        return ()


class ImageVolumes:
    """One ext4 image and one boot id per replica."""

    kind = "image"

    def __init__(self, directory: Path, replicas: list[str], clean_up: CleanUp) -> None:
        """Create, format and mount the images. Requires root.

        Raises:
            HarnessError: A system command failed.
        """
        self._ram = directory
        directory.mkdir(parents=True, exist_ok=True)
        run_tool(["mount", "-t", "tmpfs", "tmpfs", str(directory)])
        clean_up.add("tmpfs", lambda: unmount(directory))
        for replica in replicas:
            image = self._image(replica)
            with image.open("wb") as file:
                file.truncate(IMAGE_BYTES)
            run_tool(["mkfs.ext4", "-q", "-E", "lazy_itable_init=0", str(image)])
            self.mount_point(replica).mkdir()
            self._new_boot_id(replica)
            self._mount(replica)
            clean_up.add(f"image of {replica}", partial(self._unmount, replica))

    def mount_point(self, replica: str) -> Path:
        """Return the mount point of a replica's image."""
        return self._ram / replica

    def directory(self, replica: str) -> Path:
        """Return a replica's data directory."""
        return self.mount_point(replica) / "data"

    def command_prefix(self, replica: str) -> tuple[str, ...]:
        """Return a prefix that gives the replica its own boot id in a mount namespace.

        Slave propagation forwards unmounts into the namespace, so it does not keep images busy.
        """
        script = f'mount --bind "$0" {_BOOT_ID} && exec "$@"'
        boot = str(self._boot_file(replica))
        return ("unshare", "-m", "--propagation", "slave", "sh", "-c", script, boot)

    # --- power ------------------------------------------------------------------------------------

    def write_canaries(self, replica: str) -> tuple[Path, Path]:
        """Write a synced and an unsynced file, to prove a power loss, and return their paths.

        The file system must be idle: any later sync could persist the unsynced file's name and
        data.
        """
        mark = uuid.uuid4().hex[:8]
        synced = self.mount_point(replica) / f"canary-{mark}-synced"
        unsynced = self.mount_point(replica) / f"canary-{mark}-unsynced"
        synced.write_text("synced")
        for path in (synced, self.mount_point(replica)):
            handle = os.open(path, os.O_RDONLY)
            try:
                os.fsync(handle)
            finally:
                os.close(handle)
        unsynced.write_text("unsynced" * 1000)
        return synced, unsynced

    def snapshot(self, replica: str) -> None:
        """Copy the current disk image. The replica must be stopped with SIGSTOP."""
        crash = self._image(replica).with_suffix(".crash")
        run_tool(["cp", "--sparse=always", str(self._image(replica)), str(crash)])

    def lose_power(self, replica: str) -> None:
        """Replace the disk with the copy from `snapshot` and assign a new boot id.

        The replica's process must have exited.
        """
        image = self._image(replica)
        self._unmount(replica)
        image.with_suffix(".crash").replace(image)
        self._new_boot_id(replica)
        self._mount(replica)

    # --- space ------------------------------------------------------------------------------------

    def fill(self, replica: str, leave_bytes: int = 0) -> int:
        """Fill the disk except for `leave_bytes` and return the remaining free bytes."""
        facts = os.statvfs(self.mount_point(replica))
        size = facts.f_bavail * facts.f_frsize - leave_bytes
        if size > 0:
            path = self.mount_point(replica) / _BALLAST
            try_tool(["fallocate", "-l", str(size), str(path)])
        return self.free_bytes(replica)

    def free_bytes(self, replica: str) -> int:
        """Return the free space on a replica's disk."""
        facts = os.statvfs(self.mount_point(replica))
        return facts.f_bavail * facts.f_frsize

    def drain(self, replica: str) -> None:
        """Release the space taken by `fill`."""
        (self.mount_point(replica) / _BALLAST).unlink(missing_ok=True)

    # --- internals ---

    def _image(self, replica: str) -> Path:
        return self._ram / f"{replica}.img"

    def _boot_file(self, replica: str) -> Path:
        return self._ram / f"{replica}.boot_id"

    def _new_boot_id(self, replica: str) -> None:
        self._boot_file(replica).write_text(f"{uuid.uuid4()}\n", encoding="ascii")

    def _mount(self, replica: str) -> None:
        image, point = str(self._image(replica)), str(self.mount_point(replica))
        # Use a long journal commit interval, so that unsynced data stays unsynced.
        run_tool(["mount", "-o", "loop,commit=120", image, point])

    def _unmount(self, replica: str) -> None:
        point = self.mount_point(replica)
        if os.path.ismount(point):
            unmount(point)


def unmount(point: Path) -> None:
    """Unmount a file system, falling back to a lazy unmount if it stays busy.

    Raises:
        HarnessError: The lazy unmount failed too.
    """
    deadline = time.monotonic() + _BUSY_S
    while (reason := try_tool(["umount", str(point)])) is not None:
        if time.monotonic() >= deadline:
            if try_tool(["umount", "-l", str(point)]) is not None:
                raise HarnessError(reason)
            return
        time.sleep(0.05)


def remove_tree(path: Path) -> None:
    """Remove a directory tree, ignoring errors."""
    shutil.rmtree(path, ignore_errors=True)
