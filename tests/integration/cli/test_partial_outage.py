"""Tests of cluster commands with both broker groups up and with one of them down.

A command that misses a broker group it needs must name that group and exit with a nonzero code. To
print each command's output, run:

    .venv/bin/python -m pytest -n 0 -s tests/integration/cli/test_partial_outage.py
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from cli.main import run
from cli.output import print_table
from dledger import Admin, ConsumeFrom, Message, Producer, PushConsumer
from tests.support.ports import free_port_base

DONE, FAILED, UNKNOWN, VIOLATION = 0, 1, 3, 4


@dataclass(frozen=True)
class Command:
    """A command line and its expected exit codes.

    Attributes:
        half: Exit code with one broker group down; 0 only if that group is not needed.
        whole: Exit code with both broker groups up.
    """

    line: str
    half: int
    whole: int = DONE
    stdin: bytes = b""


# {id} is the ID of a message in broker-a. Order matters: a topic is created before it is deleted.
COMMANDS = [
    Command("status --data {data}", VIOLATION),
    Command("status --nameserver {nameserver}", VIOLATION),
    Command("doctor --nameserver {nameserver}", VIOLATION),
    Command("config show", FAILED),
    Command("topic create {new}", UNKNOWN),
    Command("topic create here --broker broker-a", DONE),
    Command("topic update t --retention 30d", UNKNOWN),
    Command("topic list", FAILED),
    Command("topic show t", FAILED),
    Command("topic quota t", FAILED),
    Command("topic quota t --messages 1000", UNKNOWN),
    Command("topic order t --queues broker-a:1;broker-b:1", DONE),
    Command("topic order t", DONE),
    Command("topic order t --none", DONE),
    Command("topic extend --broker broker-a", UNKNOWN),
    Command("topic delete {new} --yes", UNKNOWN),
    Command("produce t", DONE, stdin=b"a\nb\n"),
    Command("consume t --group g --from earliest --timeout 1", FAILED),
    Command("consume t --group g --from earliest --timeout 1 --queue 0", FAILED),
    Command("consume t --group c --from earliest --count 1", DONE),
    Command("consumer list", FAILED),
    Command("consumer progress --group g", FAILED),
    Command("consumer reset --group g --topic t --to earliest", UNKNOWN),
    Command("consumer clone --from-group g --to-group h", UNKNOWN),
    Command("consumer quota --group g", FAILED),
    Command("consumer quota --group g --messages 1000", UNKNOWN),
    Command("consumer guard --group g", FAILED),
    Command("consumer guard --group g warn", UNKNOWN),
    Command("consumer priority --group g", FAILED),
    Command("consumer priority --group g 80", UNKNOWN),
    Command("message get {id} --topic t", DONE),
    Command("message query t --key k", FAILED),
    Command("message explain {id} --topic t", FAILED),
    Command("message trace {id}", FAILED, FAILED),
    Command("dlq list", FAILED),
    Command("dlq show g", FAILED),
    Command("dlq replay g --dry-run", FAILED),
    Command("dlq replay g", UNKNOWN),
    Command("dlq delete g --yes", UNKNOWN),
    Command("consumer delete --group g --yes", UNKNOWN),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("half") / "cluster"
    spec = ClusterSpec(groups=2, replicas=1, port_base=free_port_base())
    with LocalCluster(directory, spec) as started:
        yield started


def fill(nameserver: str) -> str:
    """Send and dead-letter one message per broker group; return the first message ID."""
    with Admin(nameserver=nameserver) as admin:
        admin.create_topic("t", queue_count=1)
        queues = admin.queues("t")
    with Producer(nameserver=nameserver) as producer:
        sent = [producer.send(Message("t", b"x", keys=["k"]), queue=queue) for queue in queues]
    with PushConsumer(
        "g",
        subscriptions={"t": "*"},
        consume_from=ConsumeFrom.EARLIEST,
        nameserver=nameserver,
    ) as consumer:
        for _, message in zip(sent, consumer, strict=False):
            message.nack(dead_letter=True)
    return sent[0].message_id


def test_commands_report_an_unreachable_broker_group(
    cluster: LocalCluster,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("DLEDGER_NAMESERVER", cluster.nameserver)
    known = {"data": cluster.directory, "nameserver": cluster.nameserver}
    known["id"] = fill(cluster.nameserver)
    rows: list[tuple[str, int, int, str]] = []
    wrong: list[str] = []
    lines = tmp_path / "lines"

    def try_out(command: Command) -> tuple[int, str, str]:
        lines.write_bytes(command.stdin)
        with lines.open() as stdin:
            monkeypatch.setattr(sys, "stdin", stdin)
            code = run(command.line.format(**known).split())
        return code, *capfd.readouterr()

    known["new"] = "first"
    whole = [try_out(command) for command in COMMANDS]
    known["new"] = "second"  # broker-a may not know yet that broker-b has deleted the first
    cluster.stop_one("broker-b-0")
    half = [try_out(command) for command in COMMANDS]
    for command, (code, _, _), (half_code, out, err) in zip(COMMANDS, whole, half, strict=True):
        said = (err.strip() or out.strip()).splitlines()
        told = [line.strip() for line in said if "broker-b" in line]
        rows.append((command.line, code, half_code, (told or said)[-1]))
        if (code, half_code) != (command.whole, command.half):
            wrong.append(f"{command.line}: {code}, {half_code}: {err}")
        if half_code != DONE and "broker-b" not in out + err:
            wrong.append(f"{command.line} does not name broker-b: {err}")
    with capfd.disabled():
        print_table(["command", "all serve", "one is down", "what it said then"], rows)
    assert not wrong, "\n".join(wrong)


def test_a_killed_broker_group_is_reported_and_can_be_forgotten(
    cluster: LocalCluster, capfd: pytest.CaptureFixture[str]
) -> None:
    cluster.start_one("broker-b-0")
    cluster.wait_serving()
    where = ["--nameserver", cluster.nameserver]
    assert run(["topic", "create", "whole", *where]) == DONE
    assert run(["group", "forget", "broker-b", *where]) == FAILED
    assert "replicas of broker-b are still running" in capfd.readouterr().err
    cluster.kill("broker-b-0")
    assert run(["topic", "create", "half", *where]) == UNKNOWN
    out, err = capfd.readouterr()
    assert out == "half: 4 queues in broker-a\n"
    assert "broker-b was not reached" in err
    cluster.start_one("broker-b-0")
    cluster.wait_serving()
    cluster.stop_one("broker-b-0")
    assert run(["group", "forget", "broker-b", *where]) == DONE
    assert run(["topic", "list", *where]) == DONE
