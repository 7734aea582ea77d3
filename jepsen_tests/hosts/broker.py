"""Broker entry point with test hooks: `python -P -m jepsen_tests.hosts.broker ...`.

Accepts the arguments of `python -m broker`, and:

    --wall-clock FILE    offset the wall clock by the value in FILE (`hosts.skewed_clock`)
    --plant NAME         plant a fault that the run must detect (`planted_faults.brokers`)
    --dial FILE          JSON map from real to proxy addresses (`hosts.proxy_dialer`)
"""

from __future__ import annotations

import argparse
import json
import sys
from functools import partial
from pathlib import Path

from broker.__main__ import main as broker_main
from broker.server import Broker
from jepsen_tests.hosts.proxy_dialer import redirect_dialing
from jepsen_tests.hosts.skewed_clock import SkewedClock
from jepsen_tests.planted_faults.brokers import PLANTS, MakeBroker


def main() -> int:
    """Run the broker and return its exit code."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--wall-clock", type=Path)
    parser.add_argument("--dial", type=Path)
    parser.add_argument("--plant", choices=sorted(PLANTS))
    ours, rest = parser.parse_known_args()
    if ours.dial is not None:
        redirect_dialing(json.loads(ours.dial.read_text(encoding="utf-8")))
    make_broker: MakeBroker = Broker
    if ours.plant is not None:
        make_broker = PLANTS[ours.plant]()
    elif ours.wall_clock is not None:
        make_broker = partial(Broker, clock=SkewedClock(ours.wall_clock))
    return broker_main(rest, make_broker=make_broker)


if __name__ == "__main__":
    sys.exit(main())
