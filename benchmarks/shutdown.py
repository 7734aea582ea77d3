"""Check that clients stopped at random times lose no messages and do not hang.

    python benchmarks/shutdown.py --moments 1000 [--seed 1] [KIND ...]

Each "moment" runs one program: a producer, a consumer, `dledger produce` or `dledger consume`. The
program gets SIGTERM, gets SIGINT twice, or has its task cancelled. A message that a producer
accepted must be stored or reported as not stored. A message that a consumer did not handle must
reach the next member of its consumer group. The table counts losses, duplicates and hangs. Exit
code 1 means a loss or a hang.
"""

from __future__ import annotations

import argparse
import array
import fcntl
import os
import random
import re
import select
import signal
import sys
import tempfile
import termios
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.shutdown_support.fork_server import Child, ForkServer
from benchmarks.shutdown_support.programs import BEGUN
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger import Admin, Message, Producer, PullConsumer

MESSAGES = 200  # backlog of each consumer
_MANY = 5000  # backlog of `dledger consume`, which has no handler delay
_LATEST_S = 0.6  # maximum delay of the signal after startup or the first message
_AT_WORK = 0.7  # fraction of signals sent during work; the rest arrive during startup
_START_S = 60.0
_TWICE_S = 0.8
_EXIT_TIMEOUT_S = 30.0  # exit timeout: 10 s for a send, 10 s for handlers, and a margin
_SILENCE_S = 60.0  # idle time of the second consumer before messages count as lost
_LINE_BYTES = 10

ENDS = {"SIGTERM": signal.SIGTERM, "SIGINT twice": signal.SIGINT, "cancelled": signal.SIGUSR1}
PRODUCERS = ("Producer", "AsyncProducer")
CONSUMERS = (
    *("PushConsumer", "PushConsumer, ordered", "AsyncPushConsumer", "SimpleConsumer"),
    *("AsyncSimpleConsumer", "PullConsumer", "AsyncPullConsumer", "dledger consume"),
)
ROWS = [
    (kind, end)
    for kind in (*PRODUCERS, *CONSUMERS, "dledger produce")
    for end in ENDS
    if end != "cancelled" or kind.startswith("Async")
]


@dataclass
class Row:
    """Totals for one kind of program and one way of stopping it.

    `at_work` counts the runs that were stopped after the first message and before the last.
    """

    moments: int = 0
    at_work: int = 0
    messages: int = 0
    lost: int = 0
    repeated: int = 0
    hanging: int = 0
    examples: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Moment:
    """Parameters of one run: the program, and how and when it is stopped."""

    number: int
    kind: str
    end: str
    at_work: bool
    after_s: float
    again_s: float

    @property
    def name(self) -> str:
        """The consumer group name and the prefix of message bodies."""
        return f"m{self.number}"


class Program:
    """A child process and its captured output."""

    def __init__(
        self, fork_server: ForkServer, job: dict[str, str], stdin: int | None = None
    ) -> None:
        self.is_hanging = False
        self.status: int | None = None
        self._stdout = bytearray()
        self._output, output = os.pipe()
        self._log = tempfile.TemporaryFile()  # noqa: SIM115, it goes with this object
        source = os.open(os.devnull, os.O_RDONLY) if stdin is None else stdin
        self._child: Child = fork_server.start(job, (source, output, self._log.fileno()))
        os.close(output)
        if stdin is None:
            os.close(source)

    def end(self, moment: Moment, is_at_work: Callable[[], object] | None = None) -> None:
        """Stop the program as `moment` specifies.

        Args:
            moment: The signal and its timing.
            is_at_work: Returns whether work has begun. Any output also counts as work.
        """
        give_up = time.monotonic() + _START_S
        while moment.at_work and time.monotonic() < give_up:
            if self._stdout or (is_at_work is not None and is_at_work()):
                break
            self._read(time.monotonic() + 0.002)
        self._read(time.monotonic() + moment.after_s)
        self._child.send_signal(ENDS[moment.end])
        if moment.end == "SIGINT twice":
            self._read(time.monotonic() + moment.again_s)
            self._child.send_signal(signal.SIGINT)
        self.join()

    def join(self) -> None:
        """Wait for the program to exit, and kill it after a timeout."""
        if not self._read(time.monotonic() + _EXIT_TIMEOUT_S):
            self.is_hanging = True
            self._child.send_signal(signal.SIGKILL)
            self._read(time.monotonic() + 60)
        self.status = self._child.wait()
        os.close(self._output)

    def read_until(self, wanted: set[str]) -> None:
        """Read until all `wanted` lines arrive or output stalls, then stop the program."""
        size, until = -1, 0.0
        while wanted - set(self.lines()):
            if len(self._stdout) > size:
                size, until = len(self._stdout), time.monotonic() + _SILENCE_S
            elif time.monotonic() > until:
                break
            if self._read(time.monotonic() + 0.1):
                break
        self._child.send_signal(signal.SIGTERM)
        self.join()

    def lines(self) -> list[str]:
        """Return the complete lines of stdout."""
        return self._stdout.decode().split("\n")[:-1]

    def stderr_text(self) -> str:
        """Return the content of stderr."""
        self._log.seek(0)
        return self._log.read().decode(errors="replace")

    def _read(self, until: float) -> bool:
        """Read stdout until the deadline and return whether it was closed."""
        while (left := until - time.monotonic()) > 0:
            if select.select([self._output], [], [], left)[0]:
                data = os.read(self._output, 1 << 16)
                if not data:
                    return True
                self._stdout += data
        return False


class Trial:
    """All runs against one cluster."""

    def __init__(self, fork_server: ForkServer, nameserver: str) -> None:
        self._fork_server = fork_server
        self._nameserver = nameserver
        self._lock = threading.Lock()
        self._claims: list[tuple[Moment, dict[str, str], bool]] = []
        self.rows = {row: Row() for row in ROWS}

    def prepare(self) -> None:
        """Create the topics and the consumers' backlog."""
        with Admin(nameserver=self._nameserver) as admin:
            for topic in ("taken", "given", "given-many"):
                admin.create_topic(topic, queue_count=4)
        with Producer(nameserver=self._nameserver) as producer:
            for number in range(MESSAGES):
                producer.submit(Message("given", b"%d" % number), queue=number % 4)
            for number in range(_MANY):
                producer.submit(Message("given-many", b"%d" % number), queue=number % 4)

    def run(self, moment: Moment) -> None:
        """Start and stop one program, and record the result."""
        if moment.kind in PRODUCERS:
            self._run_producer(moment)
        elif moment.kind == "dledger produce":
            self._run_command(moment)
        else:
            self._run_consumer(moment)

    def compare(self) -> None:
        """Check the outcomes that producers reported against the stored messages."""
        with PullConsumer("looks", nameserver=self._nameserver) as consumer:
            stored: Counter[str] = Counter()
            for queue in consumer.queues("taken"):
                while messages := consumer.pull(queue, count_max=1000, timeout_s=0):
                    stored.update(message.body.decode() for message in messages)
        for moment, reported, outcomes_unavailable in self._claims:
            names = {number: f"{moment.name}-{number}" for number in reported}
            wrong = [
                f"{names[number]} {outcome}"
                for number, outcome in reported.items()
                if (outcome == "nothing" and not outcomes_unavailable)
                or (outcome == "stored" and not stored[names[number]])
                or (outcome == "refused" and stored[names[number]])
            ]
            repeated = sum(max(0, stored[name] - 1) for name in names.values())
            example = " ".join(wrong[:3])
            self._record(
                moment, len(reported), len(wrong), repeated, at_work=bool(reported), example=example
            )

    def _start(self, moment: Moment, topic: str, stdin: int | None = None) -> Program:
        job = {
            "kind": moment.kind,
            "topic": topic,
            "name": moment.name,
            "nameserver": self._nameserver,
        }
        return Program(self._fork_server, job, stdin)

    def _run_producer(self, moment: Moment) -> None:
        program = self._start(moment, "taken")
        program.end(moment)
        reported = dict(line.split(" ") for line in program.lines() if line != BEGUN)
        # After a second Ctrl-C, no event loop is left to complete the send futures.
        outcomes_unavailable = "closed with messages in flight" in program.stderr_text()
        with self._lock:
            self._claims.append((moment, reported, outcomes_unavailable))
            self.rows[moment.kind, moment.end].hanging += program.is_hanging

    def _run_consumer(self, moment: Moment) -> None:
        is_command = moment.kind == "dledger consume"
        topic, count = ("given-many", _MANY) if is_command else ("given", MESSAGES)
        first = self._start(moment, topic)
        first.end(moment)
        wanted = {str(number) for number in range(count)}
        second = self._start(moment, topic)
        second.read_until(wanted - set(first.lines()))
        handled = first.lines() + second.lines()
        lost = wanted - set(handled)
        self._record(
            moment,
            count,
            len(lost),
            len(handled) - len(set(handled)),
            at_work=0 < len(first.lines()) < count,
            hanging=first.is_hanging + second.is_hanging,
            example=f"{sorted(lost)[:3]} {first.stderr_text()[-300:]}" if lost else "",
        )

    def _run_command(self, moment: Moment) -> None:
        """Feed `dledger produce` from a pipe. Unread input stays in the pipe at exit."""
        with Admin(nameserver=self._nameserver) as admin:
            admin.create_topic(moment.name, queue_count=1)
        reading, writing = os.pipe()
        ended = threading.Event()
        written = 0

        def write() -> None:
            nonlocal written
            while not ended.is_set():
                os.write(writing, b"%09d\n" % written)
                written += 1
                time.sleep(0.0001)

        writer = threading.Thread(target=write)
        writer.start()
        program = self._start(moment, moment.name, reading)
        program.end(moment, lambda: _waiting_bytes(reading) < written * _LINE_BYTES)
        ended.set()
        left = 0
        while writer.is_alive() or select.select([reading], [], [], 0)[0]:
            if select.select([reading], [], [], 0.01)[0]:
                left += len(os.read(reading, 1 << 20))
        os.close(reading)
        os.close(writing)
        with Admin(nameserver=self._nameserver) as admin:
            stored = sum(bounds.offset_max for bounds in admin.bounds(moment.name))
            admin.delete_topic(moment.name)
        taken = written - left // _LINE_BYTES
        output = "\n".join(program.lines()) + program.stderr_text()
        reported = sum(
            int(count.replace(",", ""))
            for count in re.findall(r"(?:failed|unknown|not sent) ([\d,]+)", output)
        )
        self._record(
            moment,
            taken,
            max(0, taken - stored - reported),
            max(0, stored - taken),
            at_work=taken > 0,
            hanging=program.is_hanging,
            example=f"taken {taken} stored {stored} ended {program.status} said {output[-300:]!r}",
        )

    def _record(
        self,
        moment: Moment,
        messages: int,
        lost: int,
        repeated: int,
        *,
        at_work: bool,
        hanging: int = 0,
        example: str = "",
    ) -> None:
        with self._lock:
            row = self.rows[moment.kind, moment.end]
            row.moments += 1
            row.at_work += at_work
            row.messages += messages
            row.lost += lost
            row.repeated += repeated
            row.hanging += hanging
            if lost or hanging:
                row.examples.append(f"{moment}: {example}")


def _waiting_bytes(pipe: int) -> int:
    count = array.array("i", [0])
    fcntl.ioctl(pipe, termios.FIONREAD, count)
    return count[0]


def moments(count: int, seed: int, kinds: list[str]) -> list[Moment]:
    """Return `count` random moments, in round robin over the table rows."""
    chance = random.Random(seed)
    rows = [row for row in ROWS if not kinds or row[0] in kinds]
    found = []
    for number in range(count):
        kind, end = rows[number % len(rows)]
        at_work = chance.random() < _AT_WORK
        after_s, again_s = chance.uniform(0, _LATEST_S), chance.uniform(0, _TWICE_S)
        found.append(Moment(number, kind, end, at_work, after_s, again_s))
    return found


def main() -> int:
    """Run the check and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("kinds", nargs="*", metavar="KIND", help="programs to run (default: all)")
    parser.add_argument("--moments", type=int, default=len(ROWS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--side-by-side", type=int, default=8)
    parser.add_argument("--replicas", type=int, default=1)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        ports = free_port_base(1 + 3 * options.replicas)
        spec = ClusterSpec(port_base=ports, replicas=options.replicas)
        fork_server = ForkServer(Path(folder))
        try:
            with LocalCluster(Path(folder) / "data", spec) as cluster:
                trial = Trial(fork_server, cluster.nameserver)
                trial.prepare()
                with ThreadPoolExecutor(options.side_by_side) as pool:
                    plan = moments(options.moments, options.seed, options.kinds)
                    list(pool.map(trial.run, plan))
                trial.compare()
        finally:
            fork_server.close()
    return report(trial.rows)


def report(rows: dict[tuple[str, str], Row]) -> int:
    """Print the table. Return 1 if it shows a loss or a hang."""
    print(f"{'':35} moments  at work  messages   lost  repeated  hanging")
    for (kind, end), row in rows.items():
        if row.moments:
            seen = f"{row.moments:7}  {row.at_work:7}  {row.messages:8}"
            counts = f"{row.lost:5}  {row.repeated:8}  {row.hanging:7}"
            print(f"{kind + ', ' + end:35} {seen}  {counts}")
    for row in rows.values():
        for example in row.examples[:3]:
            print(example)
    return int(any(row.lost or row.hanging for row in rows.values()))


if __name__ == "__main__":
    sys.exit(main())
