"""Output, wait helpers and `main` for the Python test programs that use official clients.

These programs run in their own virtual environments and find this module through `PYTHONPATH`.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Container, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol

WAIT_S = 90.0
LATE_S = 3.0
COUNT = 50
KILL_COUNT = 600
KILL_AT = 200
KILL_LIMIT_S = 120.0
PAUSE_S = 0.01
# Body sent to a consumer before its case begins, because not every client can start at the earliest
# offset.
PROBE = "probe"

_output_lock = threading.Lock()


class Closing(Protocol):
    """The fixture of a case."""

    def close(self) -> None:
        """Close the clients that the case started."""


def output(**record: object) -> None:
    """Print one line of JSON. Thread-safe."""
    with _output_lock:
        print(json.dumps(record), flush=True)


def check(condition: object, otherwise: object) -> None:
    """Raise `AssertionError` unless `condition` holds."""
    if not condition:
        raise AssertionError(str(otherwise))


def until(what: str, condition: Callable[[], bool], limit_s: float = WAIT_S) -> None:
    """Wait until `condition` holds, or fail after `limit_s`."""
    deadline = time.monotonic() + limit_s
    while not condition():
        check(time.monotonic() < deadline, f"not within {limit_s:.0f} s: {what}")
        time.sleep(0.02)


def send_while_the_leader_dies(send: Callable[[str], object], seen: Container[str]) -> str:
    """Check that every acknowledged message is consumed when the leader is killed.

    Args:
        send: Sends a body, and raises on failure.
        seen: The bodies consumed so far.
    """
    acknowledged: list[str] = []
    at = 0
    deadline = time.monotonic() + KILL_LIMIT_S
    while len(acknowledged) < KILL_COUNT:
        check(time.monotonic() < deadline, f"only {len(acknowledged)} sent")
        if at == KILL_AT:
            output(event="kill-leader")
        try:
            send(f"m{at}")
            acknowledged.append(f"m{at}")
        except Exception as problem:
            print(problem, file=sys.stderr)
        at += 1
        time.sleep(PAUSE_S)
    until("all consumed", lambda: all(body in seen for body in acknowledged), KILL_LIMIT_S)
    return f"{KILL_COUNT} acknowledged, all consumed; {at - KILL_COUNT} sends failed"


def handle(kind: str, name: str, offset: int) -> bool:
    """Report a delivery in the case `recovery`, and return whether it succeeds."""
    output(event="received", group=kind, name=name, offset=offset)
    while Path(f"{kind}.{name}.hold").exists():
        time.sleep(0.1)
    return not Path(f"{kind}.{name}.fail").exists()


def main[S: Closing](
    cases: Mapping[str, Callable[[S], str]],
    make: Callable[[str, str, str], S],
    *,
    why_absent: str = "the program has no such case",
    threads: int | None = None,
) -> None:
    """Run the cases named on the command line, then exit the process.

    Cases run concurrently, since they share no state and mostly wait.

    Args:
        cases: Case functions by name. Each returns a description of its result.
        make: Creates a fixture from the cluster address, topic prefix and case name.
        why_absent: Detail reported for a case that is not in `cases`.
        threads: Maximum number of concurrent cases. Default: all.
    """
    if len(sys.argv) < 4:
        sys.exit(f"usage: {sys.argv[0]} ADDRESS PREFIX CASE...; cases: {', '.join(cases)}")
    address, prefix, *names = sys.argv[1:]

    def run(name: str) -> None:
        if name not in cases:
            output(case=name, verdict="absent", detail=why_absent)
            return
        setting = make(address, prefix, name)
        try:
            verdict, detail = "yes", cases[name](setting)
        except Exception as problem:
            verdict, detail = "no", f"{type(problem).__name__}: {problem}"
            traceback.print_exc()
        output(case=name, verdict=verdict, detail=detail)
        setting.close()

    with ThreadPoolExecutor(max_workers=threads or len(names)) as pool:
        list(pool.map(run, names))
    sys.stdout.flush()
    os._exit(0)  # the clients leave threads running after shutdown
