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

The cost is the processor time of the relay's thread and of the server's session, in milliseconds.
Unlike elapsed time, it hardly depends on other work on the machine. The polls of the two tables
alternate. The program exits with 1 if a median grows by more than a quarter.
"""

import argparse
import operator
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import sqlalchemy as sa

from dledger import Message
from dledger.outbox.rows import Failure, new_row
from dledger.outbox.sqlalchemy import Outbox
from jepsen_tests.databases import SERVERS

SIZES = (1000, 100_000)
RATIO_MAX = 1.25
STATES = ("ready", "ready-keys", "topics", "held", "due", "blocked", "failing")
NOW_MS = 1_800_000_000_000
LATER_MS = NOW_MS + 30_000


def processor_clock(engine):
    """Return a clock for the processor time of this thread and of the engine's one session."""
    if engine.name == "sqlite":
        return time.thread_time
    own_thread = "SELECT tid FROM information_schema.processlist WHERE id = CONNECTION_ID()"
    with engine.connect() as connection:
        query = own_thread if engine.name == "mysql" else "SELECT pg_backend_pid()"
        path = Path(f"/proc/{connection.exec_driver_sql(query).scalar()}/schedstat")
    return lambda: time.thread_time() + int(path.read_text().split()[0]) / 1e9


class Backlog:
    """A table with `size` rows in a state."""

    def __init__(self, engine, state, size, *, analyzes):
        self._clock, self._state = processor_clock(engine), state
        outbox = Outbox(sa.MetaData(), f"outbox_{size}")
        self._table, self._store = outbox.table, outbox.store(engine)
        self._table.drop(engine, checkfirst=True)
        self._table.create(engine)
        with engine.begin() as connection:
            connection.execute(self._fill(size))
        failed = range(1, 1 + {"blocked": 1, "failing": size // 3}.get(state, 0))
        self._store.finish([], [Failure(n, "no leader", LATER_MS) for n in failed], [])
        if engine.name == "mysql":  # wait until the row versions that this setup replaced are gone
            with engine.begin() as connection:
                connection.exec_driver_sql("SET GLOBAL innodb_max_purge_lag_wait = 0")
        if analyzes:
            word = "ANALYZE TABLE" if engine.name == "mysql" else "ANALYZE"
            with engine.begin() as connection:
                connection.exec_driver_sql(f"{word} {self._table.name}")

    def _fill(self, size):
        digits = sa.union_all(*(sa.select(sa.literal(n).label("n")) for n in range(10)))
        places = [digits.subquery() for _ in str(size - 1)]
        n = sum(place.c.n * 10**power for power, place in enumerate(places))
        key = {"ready-keys": n // 2, "blocked": n * 0, "failing": n % (size // 3)}.get(self._state)
        columns = {
            "dedup_id": sa.cast(n, sa.String),
            "topic": "orders-" + sa.cast(n % (40 if self._state == "topics" else 1), sa.String),
            "shard_key": sa.null() if key is None else "key-" + sa.cast(key, sa.String),
            "message": sa.literal(new_row(Message("orders", bytes(100)))["message"]),
            "held_until_ms": sa.literal({"held": LATER_MS, "due": NOW_MS - 1}.get(self._state, 0)),
        }
        rows = sa.select(*columns.values()).order_by(n)
        return self._table.insert().from_select(list(columns), rows)

    def poll(self):
        """Return the seconds of one poll, and put its rows back."""
        began = self._clock()
        rows = self._store.claim(500, NOW_MS, NOW_MS + 10_000)
        seconds = self._clock() - began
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
    parser.add_argument("--state", action="append", choices=STATES)
    parser.add_argument("--polls", type=int, default=41)
    parser.add_argument("--analyze", action="store_true", help="give the planner statistics")
    options = parser.parse_args()
    worst = 0.0
    print(f"{'database':11} {'state':11} {'first':>22} {'median':>22}")
    for name in options.database or [*SERVERS, "sqlite"]:
        with ExitStack() as stack:
            if name == "sqlite":
                url = f"sqlite:///{stack.enter_context(tempfile.TemporaryDirectory())}/db"
            else:
                url = stack.enter_context(SERVERS[name]()).url
            engine = sa.create_engine(url, poolclass=sa.StaticPool, enable_from_linting=False)
            stack.callback(engine.dispose)
            for state in options.state or STATES:
                tables = [Backlog(engine, state, size, analyzes=options.analyze) for size in SIZES]
                polls = [[1000 * table.poll() for table in tables] for _ in range(options.polls)]
                small, large = zip(*polls, strict=True)
                worst = max(worst, statistics.median(large) / statistics.median(small))
                cells = [
                    f"{of(small):7.1f} {of(large):7.1f} {of(large) / of(small):5.2f}x"
                    for of in (operator.itemgetter(0), statistics.median)
                ]
                print(f"{name:11} {state:11}", *cells, flush=True)
    return int(worst > RATIO_MAX)


if __name__ == "__main__":
    sys.exit(main())
