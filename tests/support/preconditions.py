"""What some tests need from the machine. A test whose precondition is not met is skipped."""

import functools
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from jepsen_tests.hosts.capabilities import Backend, probe_capabilities
from store.state.clean_shutdown import page_cache_id

capabilities = functools.cache(probe_capabilities)


def require(*features: str) -> None:
    """Skip the test unless the machine has these features, which are fields of `Capabilities`."""
    for feature in features:
        if reason := getattr(capabilities(), feature):
            pytest.skip(f"this machine lacks the capability {feature}: {reason}")


def require_namespaces() -> None:
    """Skip the test unless the harness can create hosts, as root or in a user namespace."""
    if capabilities().backend is Backend.PROXY:
        require("netns", "nft")


def require_private_mounts() -> None:
    """Skip the test unless a process may mount a tmpfs in a user namespace of its own."""
    command = ["unshare", "--map-root-user", "--mount", "mount", "-t", "tmpfs", "tmpfs", "/tmp"]
    if not shutil.which("unshare") or subprocess.run(command, capture_output=True).returncode:
        pytest.skip("this machine does not allow mounts in user namespaces")


def require_kept_state() -> None:
    """Skip the test unless a replica keeps its state after a crash, which overlayfs prevents."""
    if not page_cache_id(Path(tempfile.gettempdir())):
        pytest.skip("a killed replica would rebuild its state: set TMPDIR to ext4, XFS or tmpfs")


@contextmanager
def small_file_system(directory: Path, size_bytes: int) -> Iterator[Path]:
    """Create a directory and mount a tmpfs on it, or skip the test if that is not allowed.

    Its log files outlive it, for the report of a failed test.
    """
    directory.mkdir(parents=True)
    mount = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", str(directory)]
    if not shutil.which("mount") or subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("mounting a file system needs root")
    try:
        yield directory
    finally:
        logs = {path: path.read_bytes() for path in directory.glob("*.log")}
        subprocess.run(["umount", "-l", str(directory)], check=True)
        for path, text in logs.items():
            path.write_bytes(text)
