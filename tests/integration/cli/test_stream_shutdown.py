"""Tests of `produce` and `consume`: shutdown on signals, JSON round trip and delays."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time

import pytest

from dledger.testing import LocalCluster
from tests.support.commands import run_command
from tests.support.programs import stored
from tests.support.waiting import wait_until

COMMAND = [sys.executable, "-m", "cli"]


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as running:
        yield running


def start(cluster, *arguments, **streams):
    return subprocess.Popen(
        [*COMMAND, *arguments, "--nameserver", cluster.nameserver],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        bufsize=0,  # `communicate` would miss buffered data
        **streams,
    )


def run(cluster, *arguments, data=b""):
    return run_command(*arguments, "--nameserver", cluster.nameserver, stdin=data).stdout


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, -15)])
def test_every_line_read_before_a_signal_is_stored(cluster, number, status):
    topic = f"shipped-{number.name}"
    cluster.create_topic(topic, queue_count=1)
    reading, writing = os.pipe()
    shipper = start(cluster, "produce", topic, stdin=reading)
    written = 0
    ended = threading.Event()

    def write():
        nonlocal written
        while not ended.is_set():
            os.write(writing, b"%08d\r\n" % written)
            written += 1

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    wait_until(lambda: written > 30_000)
    shipper.send_signal(number)
    said, _ = shipper.communicate(timeout=200)
    ended.set()
    os.set_blocking(reading, False)
    left = 0
    while True:
        try:
            left += len(os.read(reading, 1 << 20))
        except BlockingIOError:
            if not writer.is_alive():
                break
            writer.join(0.01)
    os.close(reading)
    os.close(writing)
    assert left % 10 == 0  # no line was read partially
    assert stored(cluster, topic) == written - left // 10
    assert b"failed 0" in said
    assert shipper.returncode == status


def test_a_partial_line_at_shutdown_is_reported_as_failed(cluster):
    cluster.create_topic("unfinished", queue_count=1)
    child = start(cluster, "produce", "unfinished", stdin=subprocess.PIPE)
    child.stdin.write(b"whole\nhal")
    child.stdin.flush()
    wait_until(lambda: stored(cluster, "unfinished") == 1)
    child.send_signal(signal.SIGTERM)
    assert child.wait(200) == 1
    assert b"acknowledged 1  failed 1" in child.stdout.read()
    child.communicate()


def test_consume_commits_printed_messages_on_sigterm(cluster):
    cluster.create_topic("printed", queue_count=1)
    run(cluster, "produce", "printed", data=b"".join(b"%d\n" % n for n in range(20_000)))
    lines = []
    for _ in range(2):
        child = start(cluster, "consume", "printed", "--group", "g", "--from", "earliest")
        lines.append(child.stdout.readline())
        child.send_signal(signal.SIGTERM)
        rest, _ = child.communicate(timeout=200)
        lines += rest.splitlines(keepends=True)
        assert child.returncode == -signal.SIGTERM
    assert [int(line) for line in lines] == [*range(len(lines))]


def test_produce_accepts_the_json_output_of_consume(cluster):
    for topic in ("first", "second"):
        cluster.create_topic(topic, queue_count=1)
    options = ("--key", "k1", "--key", "k2", "--property", "colour=a=b", "--tag", "T")
    run(cluster, "produce", "first", *options, data="grüße\r\n\xff\n".encode("latin-1"))
    run(cluster, "produce", "first", "--whole", data=b"a\r\nb\n")
    read = ("--group", "g", "--from", "earliest", "--count", "3", "--format", "json")
    said = run(cluster, "consume", "first", *read)
    run(cluster, "produce", "second", "--format", "json", data=said)
    found = [
        [
            [content.get(name) for name in ("body", "body_base64", "tags", "keys")]
            + [content["properties"].get("colour")]
            for content in map(json.loads, output.splitlines())
        ]
        for output in (said, run(cluster, "consume", "second", *read))
    ]
    assert found[0] == found[1]
    assert found[0][2] == ["a\r\nb\n", None, "", [], None]
    assert found[0][1][2:] == ["T", ["k1", "k2"], "a=b"]


@pytest.mark.parametrize("delay", ["2", "2000ms"])
def test_the_delay_option_delays_delivery(cluster, delay):
    topic = f"later-{delay}"
    cluster.create_topic(topic, queue_count=1)
    began = time.time()
    run(cluster, "produce", topic, "--delay", delay, data=b"x\n")
    run(cluster, "consume", topic, "--group", "g", "--from", "earliest", "--count", "1")
    assert time.time() - began >= 2


@pytest.mark.parametrize("delay", ["soon", "-1", "nan", "1M"])
def test_an_invalid_delay_is_refused_with_an_example(cluster, delay):
    done = run_command("produce", "t", f"--delay={delay}", code=2, nameserver=cluster.nameserver)
    assert b"a duration such as 10min" in done.stderr
