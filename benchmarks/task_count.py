"""The count of completed tasks, which the processes of `celery_tasks.py` share through files."""

from __future__ import annotations

import mmap
import os
import struct
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

VARIABLE: Final = "CELERY_TASKS_COUNTS"  # names the directory, which has a file per process
STALL_S: Final = 60.0
_NUMBER: Final = struct.Struct("<Q")


class Count:
    """Per-process count of completed tasks, in a file that other processes can read."""

    def __init__(self) -> None:
        self._pid = 0
        self._lock = threading.Lock()

    def add(self) -> None:
        """Count one completed task."""
        with self._lock:
            if self._pid != os.getpid():  # forked
                self._pid, self._done = os.getpid(), 0
                path = Path(os.environ[VARIABLE]) / str(self._pid)
                path.write_bytes(bytes(_NUMBER.size))
                with path.open("r+b") as file:
                    self._memory = mmap.mmap(file.fileno(), _NUMBER.size)
            self._done += 1
            _NUMBER.pack_into(self._memory, 0, self._done)


def completed(counts: Path) -> int:
    """Return the number of tasks that all processes have completed."""
    return sum(int.from_bytes(file.read_bytes(), "little") for file in counts.iterdir())


def wait_completed(counts: Path, wanted: int, is_running: Callable[[], bool] = lambda: True) -> int:
    """Wait for `wanted` completed tasks and return the count."""
    changed_s, seen = time.monotonic(), -1
    while (done := completed(counts)) < wanted:
        if done != seen:
            changed_s, seen = time.monotonic(), done
        if time.monotonic() > changed_s + STALL_S or not is_running():
            raise RuntimeError(f"the worker stalled or exited after {done} of {wanted} tasks")
        time.sleep(0.005)
    return done


def end_to_end_rate(send: Callable[[int], object], warm_up: int, tasks: int) -> float:
    """Return tasks per second from the first send to the last completion, after a warm-up."""
    counts = Path(os.environ[VARIABLE])
    send(warm_up)
    wait_completed(counts, warm_up)
    began_s = time.perf_counter()
    send(tasks)
    wait_completed(counts, warm_up + tasks)
    return tasks / (time.perf_counter() - began_s)
