"""The cost of one poll of an outbox with 1,000 and with 100,000 waiting rows.

    python -m benchmarks.outbox_poll [--database NAME] [--state NAME] [--analyze]

A poll is one `claim` of up to 500 rows; no broker is needed. Each state is that of all rows:

    ready        without keys
    ready-keys   two rows for each key
    topics       in 40 topics
    held         held by relays, or waiting for a retry
    due          failed, with their retries due
    blocked      behind one stuck row
    failing      three rows for each key, of which the first has failed

The polls of the two tables alternate, and the result is the median. The first poll of each table is
shown too. The program exits with 1 if a median grows by more than a quarter.
"""

import argparse
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack

import sqlalchemy as sa

from dledger import Message
from dledger.outbox.rows import Failure, new_row
from dledger.outbox.sqlalchemy import Outbox
from jepsen_tests.databases import SERVERS

SIZES = (1000, 100_000)
RATIO_MAX = 1.25
KEYS = {
    "ready": lambda n, size: None,
    "ready-keys": lambda n, size: f"key-{n // 2}",
    "topics": lambda n, size: None,
    "held": lambda n, size: None,
    "due": lambda n, size: None,
    "blocked": lambda n, size: "key",
    "failing": lambda n, size: f"key-{n % (size // 3)}",
}
NOW_MS = 1_800_000_000_000
LATER_MS = NOW_MS + 30_000


class Backlog:
    """A table with `size` rows in a state."""

    def __init__(self, engine, state, size, *, analyzes):
        self._engine, self._state = engine, state
        outbox = Outbox(sa.MetaData(), f"outbox_{size}")
        self._table, self._store = outbox.table, outbox.store(engine)
        self._table.drop(engine, checkfirst=True)
        self._table.create(engine)
        common = new_row(Message("orders", bytes(100)))
        common["held_until_ms"] = {"held": LATER_MS, "due": NOW_MS - 1}.get(state, 0)
        topics = 40 if state == "topics" else 1
        rows = [
            {**common, "topic": f"orders-{n % topics}", "shard_key": KEYS[state](n, size)}
            for n in range(size)
        ]
        with engine.begin() as connection:
            connection.execute(self._table.insert(), rows)
        failed = range(1, 1 + {"blocked": 1, "failing": size // 3}.get(state, 0))
        self._store.finish([], [Failure(n, "no leader", LATER_MS) for n in failed], [])
        if analyzes:
            word = "ANALYZE TABLE" if engine.name == "mysql" else "ANALYZE"
            with engine.begin() as connection:
                connection.exec_driver_sql(f"{word} {self._table.name}")

    def poll(self):
        """Return the seconds of one poll, and put its rows back."""
        began = time.perf_counter()
        rows = self._store.claim(500, NOW_MS, NOW_MS + 10_000)
        seconds = time.perf_counter() - began
        ids = [row.id for row in rows]
        if self._state == "due":
            self._store.finish([], [Failure(n, "no leader", NOW_MS - 1) for n in ids], [])
        else:
            self._store.finish([], [], ids)
        return seconds


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--database", action="append", choices=[*SERVERS, "sqlite"])
    parser.add_argument("--state", action="append", choices=list(KEYS))
    parser.add_argument("--polls", type=int, default=41)
    parser.add_argument("--analyze", action="store_true", help="give the planner statistics")
    options = parser.parse_args()
    worst = 0.0
    print("database    state        first poll, ms     median, ms   ratio")
    for name in options.database or [*SERVERS, "sqlite"]:
        with ExitStack() as stack:
            if name == "sqlite":
                url = f"sqlite:///{stack.enter_context(tempfile.TemporaryDirectory())}/db"
            else:
                url = stack.enter_context(SERVERS[name]()).url
            engine = sa.create_engine(url)
            stack.callback(engine.dispose)
            for state in options.state or KEYS:
                tables = [Backlog(engine, state, size, analyzes=options.analyze) for size in SIZES]
                polls = [[1000 * table.poll() for table in tables] for _ in range(options.polls)]
                small, large = map(statistics.median, zip(*polls, strict=True))
                worst = max(worst, large / small)
                print(
                    f"{name:11} {state:11} {polls[0][0]:7.1f} {polls[0][1]:7.1f} "
                    f"{small:7.1f} {large:7.1f} {large / small:6.2f}",
                    flush=True,
                )
    return int(worst > RATIO_MAX)


if __name__ == "__main__":
    sys.exit(main())
