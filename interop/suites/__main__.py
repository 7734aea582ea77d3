"""Run Apache RocketMQ's test suites, unmodified, against a default `dledger up` cluster.

    python -m interop.suites --e2e CHECKOUT --integration CHECKOUT [--suite NAME] [--tests NAMES]

The checkouts are of github.com/apache/rocketmq-e2e and github.com/apache/rocketmq. Needs a JDK,
Maven and, for one suite, Go. Logs and outcomes go to `build/suites`. Exit codes: 0 if all failures
are listed in `expected.py`, 1 if another test failed or a suite did not run.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from interop.suites.expected import Kind, reason
from interop.suites.reports import PASSED
from interop.suites.suites import BUILD, SUITES, ClusterAddresses, Suite


def judge(outcomes: Mapping[str, str]) -> bool:
    """Print the failures and totals, and return whether all failures were expected."""
    failed = {name: problem for name, problem in outcomes.items() if problem != PASSED}
    kinds: Counter[Kind] = Counter()
    for name, problem in sorted(failed.items()):
        why = reason(name, problem)
        if why is None:
            print(f"FAILED    {name}  {problem}")
        else:
            kinds[why.kind] += 1
            print(f"expected  {name}  {why.text}")
    for name in sorted(set(outcomes) - set(failed)):
        if reason(name, PASSED):
            print(f"passes    {name}, though it is expected to fail")
    print(f"{len(outcomes) - len(failed)} of {len(outcomes)} pass")
    for kind, count in kinds.items():
        print(f"{count}: {kind.value}")
    return bool(outcomes) and kinds.total() == len(failed)


def merge(first: Mapping[str, str], retry: Mapping[str, str]) -> dict[str, str]:
    """Return the outcomes after a retry, whose tests also replace a failed setup of their class."""
    setups = {f"{name.partition('.')[0]}." for name in retry}
    return {name: problem for name, problem in first.items() if name not in setups} | dict(retry)


def run(suite: Suite, checkout: Path, tests: str, port_base: int | None) -> dict[str, str]:
    """Run a suite against a new cluster and return the outcome of each test.

    Unexpected failures are retried once, because most tests have timeouts of only a few seconds.
    """
    spec = ClusterSpec(groups=suite.groups)
    spec = ClusterSpec(groups=suite.groups, port_base=port_base or free_port_base(spec.port_count))
    with (
        tempfile.TemporaryDirectory(prefix="dledger-suites-") as directory,
        LocalCluster(Path(directory) / "cluster", spec) as cluster,
    ):
        place = ClusterAddresses(
            nameserver=cluster.nameserver,
            endpoint=cluster.grpc.partition(";")[0],
            cluster=spec.cluster_name,
        )
        outcomes = suite.run(checkout, place, tests, False)
        doubtful = [
            name
            for name, problem in outcomes.items()
            if problem != PASSED and not reason(name, problem)
        ]
        for name in doubtful:
            print(f"retrying  {name}  {outcomes[name]}")
        if doubtful:
            print(f"{len(doubtful)} once more, one at a time", flush=True)
            outcomes = merge(outcomes, suite.run(checkout, place, suite.choose(doubtful), True))
        return outcomes


def main() -> int:
    """Run the selected suites and return the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--e2e", type=Path, metavar="CHECKOUT")
    parser.add_argument("--integration", type=Path, metavar="CHECKOUT")
    parser.add_argument("--suite", action="append", choices=SUITES, help="default: all")
    parser.add_argument("--tests", default="", help="some of them, as Maven's -Dtest")
    parser.add_argument("--port-base", type=int, help="default: free ports")
    options = parser.parse_args()
    is_good = True
    for name, suite in SUITES.items():
        checkout: Path | None = getattr(options, suite.checkout)
        if checkout is None or name not in (options.suite or SUITES):
            continue
        print(f"== {name}", flush=True)
        outcomes = run(suite, checkout.resolve(), options.tests, options.port_base)
        (BUILD / f"{name}.json").write_text(json.dumps(outcomes, indent=1))
        is_good = judge(outcomes) and is_good
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main())
