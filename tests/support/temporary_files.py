"""A pytest plugin that keeps temporary files in memory, except for tests marked `real_disk`.

Servers sync at every step. On a disk, that takes half of a test's time, and stalls when another
test writes much. If TMPDIR is set, or /dev/shm is small or forbids programs, nothing changes.
"""

import os
import tempfile
from pathlib import Path

import pytest

from tests.support.failure_reports import DIRECTORIES

MEMORY = "/dev/shm"
FREE_BYTES_MIN = 6 << 30  # a cluster of processes takes 800 MB
_DISK_VARIABLE = "TEST_DISK_TMPDIR"  # for the workers, which inherit the changed TMPDIR


def _is_memory_usable():
    if not os.access(MEMORY, os.W_OK):
        return False
    status = os.statvfs(MEMORY)
    return not status.f_flag & os.ST_NOEXEC and status.f_bavail * status.f_frsize >= FREE_BYTES_MIN


def pytest_configure():
    os.environ.setdefault(_DISK_VARIABLE, tempfile.gettempdir())
    if "TMPDIR" not in os.environ and _is_memory_usable():
        os.environ["TMPDIR"] = tempfile.tempdir = MEMORY


@pytest.fixture
def tmp_path(request, tmp_path):
    """Replace pytest's fixture for the tests that are about disks."""
    if request.node.get_closest_marker("real_disk") is None:
        yield tmp_path
        return
    directories = request.config.stash[DIRECTORIES]
    with tempfile.TemporaryDirectory(dir=os.environ[_DISK_VARIABLE]) as name:
        directories.append(path := Path(name).resolve())
        yield path
        directories.remove(path)
