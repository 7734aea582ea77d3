"""Tests that `dledger consume` commits only the messages it has written to stdout."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dledger import Admin, Message, Producer
from dledger.testing import LocalCluster

COUNT = 3000
# Simulate a full disk with a file size limit.
LIMITED = """
import resource, sys
from cli.main import main
room = int(sys.argv.pop(1))
resource.setrlimit(resource.RLIMIT_FSIZE, (room, room))
main()
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(replicas=1) as started:
        yield started


# With unbuffered stdout, a write may be partial without raising an error.
@pytest.mark.parametrize(
    ("more", "unbuffered"), [([], ""), (["--queue", "0"], "1")], ids=["share", "queue"]
)
def test_messages_not_written_to_a_full_disk_are_redelivered(
    cluster: LocalCluster, tmp_path: Path, more: list[str], unbuffered: str
) -> None:
    topic = f"t{len(more)}"
    cluster.create_topic(topic, queue_count=1)
    bodies = [b"%05d" % number for number in range(COUNT)]
    with Producer(nameserver=cluster.nameserver) as producer:
        for sent in [producer.submit(Message(topic, body), queue=0) for body in bodies]:
            sent.result()

    def consume(room: int, *count: str) -> tuple[int, list[bytes]]:
        where = ["--group", "g", "--nameserver", cluster.nameserver]
        where += ["--from", "earliest", *count]
        with (tmp_path / "out").open("w+b") as out:
            done = subprocess.run(
                [sys.executable, "-c", LIMITED, str(room), "consume", topic, *where, *more],
                stdout=out,
                stderr=subprocess.PIPE,
                cwd=Path(__file__).resolve().parents[3],
                env={**os.environ, "PYTHONUNBUFFERED": unbuffered},
                check=False,
                timeout=200,
            )
            out.seek(0)
            assert b"Traceback" not in done.stderr, done.stderr
            return done.returncode, out.read().split(b"\n")[:-1]

    code, first = consume(room=6 * 2000 + 3)
    assert (code, first) == (1, bodies[:2000])
    with Admin(nameserver=cluster.nameserver) as admin:
        progress = {entry.queue.topic: entry for entry in admin.consumer_progress("g", topic)}
    committed = progress[topic].consumer_offset if topic in progress else 0
    assert committed <= 2000
    code, rest = consume(10**6, "--count", str(COUNT - committed))
    assert (code, rest) == (0, bodies[committed:])


def start_consume(cluster: LocalCluster, topic: str, *more: str) -> subprocess.Popen[bytes]:
    arguments = ["consume", topic, "--group", "g", "--nameserver", cluster.nameserver, *more]
    return subprocess.Popen(
        [sys.executable, "-m", "cli", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        cwd=Path(__file__).resolve().parents[3],
    )


def test_the_first_messages_of_a_new_topic_are_printed(cluster: LocalCluster) -> None:
    process = start_consume(cluster, "new", "--count", "2")
    with Admin(nameserver=cluster.nameserver) as admin:
        deadline = time.monotonic() + 30
        while "g" not in admin.topic_consumers("new"):
            assert time.monotonic() < deadline, "the broker has not heard of the consumer"
            time.sleep(0.01)
    with Producer(nameserver=cluster.nameserver) as producer:
        for word in (b"first", b"second"):
            producer.send(Message("new", word))
    out, errors = process.communicate(timeout=200)
    assert sorted(out.split()) == [b"first", b"second"], errors


def test_each_run_resumes_where_the_previous_run_stopped(cluster: LocalCluster) -> None:
    cluster.create_topic("runs", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        for number in range(4):  # large enough that each needs its own pull
            producer.send(Message("runs", b"%d" % number + b"-" * 700_000))
    found = []
    for _ in range(2):
        process = start_consume(cluster, "runs", "--from", "earliest", "--count", "2")
        out, _ = process.communicate(timeout=200)
        found += [line[:1] for line in out.splitlines()]
    assert found == [b"0", b"1", b"2", b"3"]
