"""Time, disk space and completeness of a backup under load and of its restore.

    .venv/bin/python benchmarks/backup.py --gb 10

Three replicas are filled to the given size and backed up while a producer and a consumer run. An
incremental backup follows. A single-replica cluster on other ports is then restored from the
backup. It must contain every message acknowledged before the backup began, and the committed offset
must not be lower than it was then. Exit code: 0, or 4 if data is missing.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.machine import describe, facts, require_disk_space
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger import Admin, ConsumeFrom, DLedgerError, Message, Producer, PullConsumer, PushConsumer
from dledger.bench import Load, prepare, send

TOPIC, GROUP = "numbers", "readers"
SIZE_BYTES = 10_000
PAUSE_S = 0.002


class Traffic:
    """Background load: a sequential producer of numbered messages and a consumer."""

    def __init__(self, nameserver: str) -> None:
        self.acknowledged = 0
        self.longest_s = 0.0
        self._nameserver = nameserver
        self._over = threading.Event()
        self._threads = [threading.Thread(target=work) for work in (self._send, self._consume)]

    def __enter__(self) -> Traffic:
        with Admin(nameserver=self._nameserver) as admin:
            admin.create_topic(TOPIC, queue_count=1)
        for thread in self._threads:
            thread.start()
        while self.acknowledged < 1000:
            time.sleep(0.1)
        return self

    def __exit__(self, *exc: object) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def _send(self) -> None:
        with Producer(nameserver=self._nameserver) as producer:
            while not self._over.wait(PAUSE_S):
                begun = time.monotonic()
                producer.send(Message(TOPIC, b"%d" % self.acknowledged))
                self.longest_s = max(self.longest_s, time.monotonic() - begun)
                self.acknowledged += 1

    def _consume(self) -> None:
        with PushConsumer(
            GROUP,
            subscriptions={TOPIC: "*"},
            consume_from=ConsumeFrom.EARLIEST,
            nameserver=self._nameserver,
        ) as consumer:
            while not self._over.is_set():
                consumer.poll(0.1)


def dledger(*arguments: object) -> tuple[Any, float]:
    """Run a CLI command and return its JSON output and its duration in seconds."""
    begun = time.monotonic()
    command = [sys.executable, "-m", "cli", *map(str, arguments), "--json"]
    done = subprocess.run(command, check=True, stdout=subprocess.PIPE)
    return json.loads(done.stdout), round(time.monotonic() - begun, 1)


def size_gb(folder: Path) -> float:
    """Return the disk usage of a folder in GB."""
    blocks = sum(path.lstat().st_blocks for path in folder.rglob("*"))
    return round(blocks * 512 / 1e9, 2)


def offset(nameserver: str) -> int:
    """Return the consumer group's committed offset, without the base that a restore adds."""
    with PullConsumer(GROUP, nameserver=nameserver) as consumer:
        [queue] = consumer.queues(TOPIC)
        return max(0, (consumer.committed(queue) or 0) - consumer.offset_min(queue))


def numbers(nameserver: str, stop: int) -> set[int]:
    """Read the stored message numbers until `stop` or the end of the queue is reached."""
    found: set[int] = set()
    with PullConsumer("checker", nameserver=nameserver) as consumer:
        [queue] = consumer.queues(TOPIC)
        consumer.seek(queue, 0)
        while messages := consumer.pull(queue, timeout_s=2.0):
            found |= {int(message.body) for message in messages}
            if max(found) >= stop:
                break
    return found


def run(gigabytes: float, directory: Path) -> dict[str, Any]:
    """Fill, back up and restore a cluster, and return the measurements."""
    backup, old, new = directory / "backup", directory / "old", directory / "new"
    found: dict[str, Any] = {}
    with LocalCluster(old, ClusterSpec(replicas=3, port_base=free_port_base(10))) as cluster:
        count = round(gigabytes * 1e9 / SIZE_BYTES)
        load = Load(
            nameserver=cluster.nameserver, messages=count, size_bytes=SIZE_BYTES, window=400
        )
        asyncio.run(prepare(load))
        found["filled_mb_per_s"] = asyncio.run(send(load)).as_dict()["megabytes_per_s"]
        with Traffic(cluster.nameserver) as traffic:
            before, committed = traffic.acknowledged, offset(cluster.nameserver)
            traffic.longest_s = 0.0
            _, found["backup_s"] = dledger("backup", backup, "--data", old)
            found["backup_gb"] = size_gb(backup)
            found["sent_meanwhile"] = traffic.acknowledged - before
            found["longest_send_ms"] = round(traffic.longest_s * 1000)
            again = traffic.acknowledged
            _, found["next_backup_s"] = dledger("backup", backup, "--data", old)
    port_base = free_port_base(10)
    _, found["restore_s"] = dledger(
        *("restore", backup, "--data", new, "--replicas", 1, "--port-base", port_base)
    )
    begun = time.monotonic()
    with LocalCluster(new) as other:
        found["serves_after_s"] = round(time.monotonic() - begun, 1)
        held = numbers(other.nameserver, again)
        found["acknowledged_before"] = again
        found["missing"] = len(set(range(again)) - held)
        found["offset_before"], found["offset_after"] = committed, offset(other.nameserver)
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--gb", type=float, default=10.0, help="GB of messages on each replica")
    options = parser.parse_args()
    machine = facts()
    with tempfile.TemporaryDirectory(prefix="dledger-backup-") as name:
        require_disk_space(Path(name), options.gb * 1e9 * 5.2, "the measurement")
        found = run(options.gb, Path(name))
    print(describe(machine))
    print(json.dumps(found, indent=2))
    return 4 if found["missing"] or found["offset_after"] < found["offset_before"] else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except DLedgerError as error:
        sys.exit(f"error: {error}")
