"""Run the integration tests of kombu and Celery against dledger or Redis.

    python -m interop.celery.run [kombu] [celery] [--redis | --broker URL] [--tests FILE...]

The suites come from the source distributions of the installed versions, which pip downloads. The
Celery suite stores results in Redis, so it needs `redis-server`, or micromamba to install it. The
kombu suite takes a minute, the Celery suite half an hour or more. Outcomes are written to
`build/interop/celery`. Once both brokers have results, a run lists the tests that pass only on
Redis. Exit codes: 0 if all failures are in `EXPECTED`, 1 otherwise, 2 if Redis is unavailable.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from typing import Final

from benchmarks.peers.conda import MissingError
from interop.celery.servers import Dledger, Redis

HERE: Final = Path(__file__).parent
ROOT: Final = HERE.parents[1]
BUILD: Final = ROOT / "build" / "interop" / "celery"
PASSED: Final = "PASSED"
NEEDS: Final = {
    "kombu": ("pytest-rerunfailures", "redis"),
    "celery": ("pytest-rerunfailures", "redis", "pytest-celery", "pytest-order", "sqlalchemy"),
}
SUITE: Final = ("t/integration", "--ignore=t/integration/test_backend.py")  # needs Azure

_AFTER_OTHERS: Final = "fails after the cases before it, on Redis too; passes alone"
# Expected failures: substring of the test name -> reason.
EXPECTED: Final = {
    "test_Priority::test_publish_consume": "asks once for what comes bit by bit",
    "test_Priority::test_publish_requeue_consume": "the same",
    "test_Priority::test_simple_buffer": "exclusive queues have no priorities",
    "test_ack_from_another_thread": "may get its two messages in the other order, of two queues",
    "test_failover_switches": "all URLs are used together: there is nothing to switch to",
    "on_rabbitmq_msg_duplication": "sends what JSON cannot hold; with Redis it is left out, too",
    "fail_multiple_on_body_failure": "wants 42 tasks in the order of sending, and at once",
    "test_Inspect::test_scheduled": "tasks wait in the broker, not in workers: `celery waiting`",
    "test_pubsub_subscribe_churn": _AFTER_OTHERS,
    "test_pubsub_reentrant_cancel": _AFTER_OTHERS,
    "test_trace_log_arguments": _AFTER_OTHERS,
    "test_pidbox_reset_after_repeated": _AFTER_OTHERS,
}


def sources(package: str) -> Path:
    """Download and unpack the installed version's source distribution, and return its path."""
    name = f"{package}-{version(package)}"
    place = BUILD / name
    if not place.exists():
        BUILD.mkdir(parents=True, exist_ok=True)
        wanted = f"{package}=={version(package)}"
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary=:all:"]
        subprocess.run([*pip, "--no-build-isolation", wanted], cwd=BUILD, check=True)
        subprocess.run(["tar", "-xf", f"{name}.tar.gz"], cwd=BUILD, check=True)
    return place


def run(place: Path, tests: Sequence[str], environment: dict[str, str]) -> dict[str, str]:
    """Run tests and return the outcome of each: PASSED, FAILED or ERROR."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # one case runs `celery`
    options = ["-q", "-rpfE", "--tb=short", "-p", "no:dledger", "-p", "no:xdist"]
    command = [sys.executable, "-m", "pytest", *options, *tests]
    process = subprocess.Popen(
        command,
        cwd=place,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PATH": path, **environment},
        stdout=subprocess.PIPE,
        text=True,
    )
    outcomes = {}
    for line in process.stdout or ():
        found = re.match(r"(PASSED|FAILED|ERROR) (t/\S+?::.+?)(?: - .*)?$", line.rstrip())
        if found is not None:
            outcomes[found[2]] = found[1]
        if found is None or found[1] != PASSED:
            print(line, end="", flush=True)
    if process.wait() not in (0, 1):
        outcomes[f"pytest ended with {process.returncode}"] = "ERROR"
    return outcomes


def judge(outcomes: Mapping[str, str]) -> int:
    """Print the failures and return the number of unexpected ones."""
    surprises = 0
    for name in (name for name, outcome in outcomes.items() if outcome != PASSED):
        reason = next((why for part, why in EXPECTED.items() if part in name), None)
        print(f"{'expected' if reason else 'FAILED  '}  {name}  {reason or ''}")
        surprises += reason is None
    return surprises


def compare(suite: str) -> None:
    """Print the tests that pass only on Redis, if both brokers have results."""
    files = [BUILD / f"{suite} on {broker}.json" for broker in ("redis", "dledger")]
    if not all(file.exists() for file in files):
        return
    there, here = (
        {_name(case) for case, outcome in json.loads(file.read_text()).items() if outcome == PASSED}
        for file in files
    )
    asked = {_name(case) for case in json.loads(files[1].read_text())}
    for name in sorted(there & asked - here):
        print(f"passes on Redis alone: {name}")
    print(f"{suite}: {len(there & here)} cases pass on both")


def _name(case: str) -> str:
    """Return a test's name without the transport-specific parts that kombu adds."""
    case = case.removesuffix("[None]")  # the Redis tests also have a variant with a prefix
    return re.sub(r"^t/integration/test_(redis|dledger)\.py::test_(Redis)?(Base)?", "", case)


def arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="kombu, celery; default both")
    parser.add_argument("--tests", nargs="+", default=SUITE, help="of Celery's only")
    parser.add_argument("--redis", action="store_true", help="on Redis, for comparison")
    parser.add_argument("--broker", help="a cluster that runs, as dledger://HOST:PORT")
    given = parser.parse_args()
    given.suites = given.suites or list(NEEDS)
    if unknown := set(given.suites) - set(NEEDS):
        parser.error(f"no such suite: {', '.join(sorted(unknown))}")
    return given


def servers(given: argparse.Namespace, stack: ExitStack) -> dict[str, str]:
    """Start the required servers and return the environment variables for the suites.

    Raises:
        MissingError: Redis is unavailable.
    """
    place = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dledger-celery-")))
    nobody = stack.enter_context(socket.socket())
    nobody.bind(("127.0.0.1", 0))  # reserved but not listening, so connections are refused
    found = {
        "TEST_NOBODY": f"dledger://127.0.0.1:{nobody.getsockname()[1]}",
        "WORKER_LOGLEVEL": "INFO",  # two cases look for log lines
    }
    if given.redis or "celery" in given.suites:
        redis = stack.enter_context(Redis(place / "redis"))
        found |= {
            "TEST_BACKEND": redis.url,
            "TEST_BROKER": redis.url.removesuffix("0") + "1",  # another database
            "REDIS_HOST": "127.0.0.1",
            "REDIS_PORT": str(redis.port),
            "REDIS_6379_TCP": str(redis.port),
        }
    if not given.redis:
        found["TEST_BROKER"] = given.broker or stack.enter_context(Dledger(place / "dledger")).url
    return found


def main() -> int:
    """Run the selected suites and return the exit code."""
    given = arguments()
    needs = [package for suite in given.suites for package in NEEDS[suite]]
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", *needs], check=True)
    surprises = 0
    with ExitStack() as stack:
        try:
            environment = servers(given, stack)
        except MissingError as error:
            print(error, file=sys.stderr)
            return 2
        for suite in given.suites:
            place, tests = sources(suite), given.tests
            if suite == "kombu":
                shutil.copy(HERE / "suite" / "test_dledger.py", place / "t" / "integration")
                tests = [f"t/integration/test_{'redis' if given.redis else 'dledger'}.py"]
            outcomes = run(place, tests, environment)
            name = f"{suite} on {'redis' if given.redis else 'dledger'}.json"
            (BUILD / name).write_text(json.dumps(outcomes, indent=1))
            surprises += judge(outcomes)
            compare(suite)
    return 1 if surprises else 0


if __name__ == "__main__":
    sys.exit(main())
