"""Test two distant sites with real servers, in network namespaces that this program creates.

  latency   send latency with healthy, slow and absent standbys, against a cluster without any
  planned   a planned switch there and back, under load from Python, Celery and Java
  forced    the loss of a site under that load, a forced switch, and the site's return
  recovery  RocketMQ's official consumers keep running through a forced switch and restores

It needs root and the tools of jepsen_tests/setup.sh. The switches also need a JDK and Maven, and
the recovery Go and Node too.
Exit codes: 0 if all checks pass, 1 otherwise. After a failure, the logs and data are kept.
"""

from __future__ import annotations

import argparse
import logging
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Final

from dledger.errors import DLedgerError
from interop.programs import PROGRAMS, ProgramError
from interop.sites import latency, recovery
from interop.sites.cluster import Cluster, Sites
from interop.sites.load import JAVA
from interop.sites.report import Report
from interop.sites.switches import Switches
from jepsen_tests.hosts.cleanup import CleanUp

PARTS: Final = ("latency", "planned", "forced", "recovery")


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m interop.sites.run",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--only", action="append", choices=PARTS, help="run only this part; may be repeated"
    )
    parser.add_argument(
        "--client",
        action="append",
        choices=recovery.CLIENTS,
        help="run only this client in the recovery; may be repeated",
    )
    parser.add_argument(
        "--round-trip-ms", type=float, default=80.0, help="between the sites (default: 80)"
    )
    parser.add_argument(
        "--turns",
        type=int,
        default=30,
        help=f"turns of {latency.TURN_S:g} s for each cluster and state (default: 30)",
    )
    parser.add_argument("--keep", action="store_true", help="keep the logs and data in any case")
    return parser.parse_args()


def _run(given: argparse.Namespace, directory: Path, report: Report) -> None:
    parts = {*(given.only or PARTS)}
    has_switches = bool(parts & {"planned", "forced"})
    clients = (given.client or [*recovery.CLIENTS]) if "recovery" in parts else []
    programs = [JAVA.name] * has_switches + [*clients, recovery.MQADMIN] * bool(clients)
    for name in dict.fromkeys(programs):
        report.step(f"building {name}")
        PROGRAMS[name].prepare()
    with CleanUp() as clean_up:
        sites = Sites(directory, given.round_trip_ms, clean_up)
        if "latency" in parts:
            latency.run(sites, directory, given.turns, report)
        if has_switches:
            switches = Switches(Cluster(sites, directory / "switches"), report)
            if "planned" in parts:
                switches.planned()
            if "forced" in parts:
                switches.forced()
            switches.finish()
        if clients:
            recovery.Recovery(sites, directory / "recovery", clients, report).run()


def main() -> int:
    """Run the chosen parts and return the exit code."""
    given, report = _arguments(), Report()
    logging.getLogger("dledger").setLevel(logging.ERROR)  # servers are absent on purpose
    directory = Path(tempfile.mkdtemp(prefix="dledger-sites-"))
    try:
        _run(given, directory, report)
    except (DLedgerError, ProgramError) as error:
        report.check(False, f"the run was aborted: {error}")
    if report.failed or given.keep:
        print(f"the logs and data are in {directory}")
    else:
        shutil.rmtree(directory)
    print(f"{report.passed} passed, {report.failed} failed")
    return 1 if report.failed else 0


if __name__ == "__main__":
    sys.exit(main())
