"""Flip random bits in the files of three replicas, and check that no message is lost or altered.

    .venv/bin/python benchmarks/bit_flips.py --flips 1000 --seed 1

The replicas run in this process, with real sockets and files, and hold a backlog of plain, kept,
delayed and lite messages. Each round flips one bit in a random file of one replica, which is the
leader or a follower, and is running, stopped or killed. Then the whole backlog is read. Time is
skipped every 10 rounds, so that compaction moves the backlog, and the damaged replica is backed up.
Every 100 rounds and at the end, a backup is restored and read, and different segments are damaged
on all replicas, once while they run and once while all are stopped. A replica's next flip waits for
its scrub, which runs far more often than by default.

The run is valid if no message is wrong or missing, no request fails for 30 s, and every damaged
replica catches up. Only a replica whose `data.mdb` was damaged may stop, and is then restarted.
The seed fixes the choices, but not the timing. Exit code: 0 for a pass, 4 for a violation.
"""

from __future__ import annotations

import argparse
import copy
import json
import logging
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.bit_flip_support.backlog import (
    DELAY_MAX_S,
    PLAIN,
    RETENTION_S,
    TOPICS,
    Backlog,
    Ledger,
    ViolationError,
    persist,
)
from benchmarks.bit_flip_support.replicas import KINDS, SETTINGS, Replicas, accelerated, restored
from dledger import Admin
from dledger.testing import LocalCluster
from jepsen_tests.bit_flips import flip_bit

logger = logging.getLogger("bit_flips")

BACKLOG_COUNT = 40  # of each kind of message, at the start
COMPACT_EVERY = 10
RESTORE_EVERY = 100
FILLER_BYTES = 256 << 10
# Segments hold most of a replica's bytes, and the state has the most structure.
WEIGHTS = dict.fromkeys(KINDS, 1) | {"segment": 5, "state": 3, "message-index": 2}
# Instead of a kind of file: the body of a message, on a replica that then leads. Without checksums,
# a flip elsewhere in a segment may show in any way, or not at all.
BODY = "body"


class Campaign:
    """One run. `figures` counts what has happened so far."""

    def __init__(
        self, cluster: LocalCluster, admin: Admin, home: Path, seed: int, kinds: Sequence[str]
    ) -> None:
        self.figures: dict[str, Counter[str]] = {
            name: Counter() for name in ("flips", "victims", "events")
        }
        self.replicas = Replicas(cluster, admin, self._compact)
        self._cluster = cluster
        self._home = home
        self._kinds = kinds
        self._random = Random(seed)
        self._ledger = Ledger()
        self._backlog = Backlog(cluster, self._ledger, self.replicas.supervise)
        self._backup: tuple[Path, Ledger] | None = None  # the newest, and what it must hold

    def run(self, flip_count: int) -> None:
        """Run all rounds, and then consume the backlog. Raises `ViolationError`."""
        with self._backlog as backlog:
            backlog.create_topics()
            for topic in TOPICS * BACKLOG_COUNT:
                backlog.send(topic, self._random)
            for _ in range(2):
                self._compact()
            began = time.monotonic()
            for number in range(1, flip_count + 1):
                is_last = number == flip_count
                self._run_round(compacts=is_last or not number % COMPACT_EVERY)
                if is_last or not number % RESTORE_EVERY:
                    self._check_backup()
                    self._damage_all(are_stopped=False)
                    self._damage_all(are_stopped=True)
                if not number % COMPACT_EVERY:
                    elapsed_s = time.monotonic() - began
                    print(f"{number} of {flip_count} flips, {elapsed_s:.0f} s", file=sys.stderr)
            self._skip(DELAY_MAX_S)
            for name in self.replicas.names:
                self.replicas.make_leader(name)
                self.replicas.wait_scrubbed(name)
                backlog.check()
            backlog.consume()

    def _run_round(self, *, compacts: bool) -> None:
        random, replicas = self._random, self.replicas
        victim = random.choice(replicas.names)
        replicas.wait_scrubbed(victim)
        role = "leader" if victim == replicas.leader() else "follower"
        [condition] = random.choices(("running", "stopped", "killed"), (6, 1, 1))
        if condition != "running":
            (self._cluster.stop if condition == "stopped" else self._cluster.kill)(victim)
        self._flip(victim)
        self.figures["victims"][f"{condition} {role}"] += 1
        if condition != "running":
            replicas.start(victim)
        if compacts:
            backup = self._home / f"backup-{victim}"
            steps = [self._compact, lambda: self._back_up(victim, backup)]
            for step in random.sample(steps, 2):  # either may be the first to meet the damage
                step()
        elif random.random() < 0.2 or BODY in self._kinds:
            replicas.make_leader(victim)
        self._backlog.check()
        self._backlog.send(random.choice(TOPICS), random)
        replicas.wait_caught_up(victim)
        replicas.note_scrub(victim)

    def _flip(self, name: str) -> None:
        def attempt() -> bool:
            files = self.replicas.files(name)
            kinds = [kind for kind in self._kinds if kind in files]
            if not kinds:
                return False
            [kind] = self._random.choices(kinds, [WEIGHTS[kind] for kind in kinds])
            self.replicas.expect_damage(name, kind)
            is_flipped = self._flip_in(self._random.choice(files[kind]))
            self.figures["flips"][kind] += is_flipped
            return is_flipped

        flip = partial(self._flip_body, name) if BODY in self._kinds else attempt
        persist(f"finding a file of {name}", flip, lambda: None)

    def _flip_body(self, name: str) -> bool:
        """Flip a bit in the newest copy of a plain message. Return whether the replica has one."""
        body = self._random.choice(self._ledger.sent[PLAIN])
        for path in reversed(self.replicas.files(name)["segment"]):
            with suppress(FileNotFoundError), path.open("r+b", buffering=0) as file:
                if (at := file.readall().rfind(body)) >= 0:
                    file.seek(at)
                    file.write(bytes([body[0] ^ 1]))
                    self.figures["flips"][BODY] += 1
                    return True
        return False

    def _flip_in(self, path: Path) -> bool:
        with suppress(FileNotFoundError):  # a running replica has deleted it
            position = flip_bit(path, self._random)
            logger.info("flipped a bit: file=%s byte=%s", path, position)
            return position is not None
        return False

    def _compact(self) -> None:
        """Consume a little, and let the filler expire, so that the rest must be moved."""
        self._backlog.consume(2)
        self._backlog.fill(FILLER_BYTES)
        self._skip(2 * RETENTION_S)

    def _skip(self, seconds: float) -> None:
        def attempt() -> bool:
            self.replicas.leader()
            self._cluster.advance(seconds=seconds)
            return True

        persist("skipping time", attempt, self.replicas.supervise)

    def _back_up(self, name: str, target: Path) -> None:
        self.replicas.back_up(name, target)
        self._backup = target, copy.deepcopy(self._ledger)
        self.figures["events"]["backups"] += 1

    def _check_backup(self) -> None:
        assert self._backup is not None
        path, ledger = self._backup
        with (
            restored(path, self._home, self._cluster.time()) as cluster,
            Backlog(cluster, ledger) as backlog,
        ):
            cluster.advance(seconds=DELAY_MAX_S)
            backlog.check()
        self.figures["events"]["restores"] += 1

    def _damage_all(self, *, are_stopped: bool) -> None:
        """Damage a different segment on each replica, and read everything from each."""
        replicas, names = self.replicas, self.replicas.names
        self._backlog.fill(len(names) * SETTINGS["store"]["segment_bytes"])
        for name in names:
            replicas.wait_caught_up(name)
            replicas.wait_scrubbed(name)
        for name in names if are_stopped else ():
            self._cluster.kill(name)
        damaged: set[str] = set()
        for name in self._random.sample(names, len(names)):
            paths = [path for path in replicas.files(name)["segment"] if path.name not in damaged]
            damaged.add(next(filter(self._flip_in, self._random.sample(paths, len(paths)))).name)
        for name in names if are_stopped else ():
            replicas.start(name)
        for name in names:
            replicas.make_leader(name)
            self._backlog.check()
            replicas.note_scrub(name)
        self._backlog.send(PLAIN, self._random)
        self.figures["events"]["all damaged, " + ("stopped" if are_stopped else "running")] += 1


def run(
    home: Path, *, flip_count: int, seed: int, kinds: Sequence[str] = (), verify: bool = True
) -> dict[str, Any]:
    """Run a campaign in an empty directory. Return its figures, and its `violation` or None."""
    began, violation = time.monotonic(), None
    with (
        accelerated(verify=verify) as logged,
        LocalCluster(directory=home, settings=SETTINGS) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        campaign = Campaign(cluster, admin, home, seed, kinds or list(KINDS))
        try:
            campaign.run(flip_count)
        except ViolationError as error:
            violation = str(error)
    return {
        "seed": seed,
        "seconds": round(time.monotonic() - began),
        **campaign.figures,
        "logged": logged,
        "refused_backups": campaign.replicas.refused_backup_count,
        "restarts": campaign.replicas.restart_count,
        "violation": violation,
    }


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--flips", type=int, default=1000, help="number of rounds (default: 1000)")
    parser.add_argument("--seed", type=int, default=Random().randrange(10_000))
    parser.add_argument(
        "--kind",
        action="append",
        choices=[*KINDS, BODY],
        help=f"damage only such files; repeatable. {BODY}: only the bodies of messages",
    )
    parser.add_argument(
        "--no-verification",
        action="store_true",
        help="disable the checksums of log records, to show that the campaign can fail",
    )
    parser.add_argument(
        "--log", type=Path, default=Path("build/bit-flips.log"), help="the flips and servers' log"
    )
    options = parser.parse_args()
    if options.flips < 1:
        parser.error(f"--flips {options.flips} is invalid: pass at least 1")
    options.log.parent.mkdir(parents=True, exist_ok=True)
    layout = "%(asctime)s %(threadName)s %(levelname)s %(message)s"
    logging.basicConfig(filename=options.log, filemode="w", level=logging.INFO, format=layout)
    print(f"seed {options.seed}, log in {options.log}", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="dledger-bit-flips-") as home:
        report = run(
            Path(home),
            flip_count=options.flips,
            seed=options.seed,
            kinds=options.kind or (),
            verify=not options.no_verification,
        )
    print(json.dumps(report, indent=2, sort_keys=True))
    return 4 if report["violation"] else 0


if __name__ == "__main__":
    sys.exit(main())
