"""Tests of `topic delete` and the `dlq` commands against an embedded cluster."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.main import run
from dledger import ConsumeFrom, Message, Producer, PushConsumer
from dledger.message import ReceivedMessage
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(replicas=1) as started:
        yield started


@pytest.fixture(autouse=True)
def where(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DLEDGER_NAMESERVER", cluster.nameserver)


@pytest.mark.parametrize(
    ("answer", "code"),
    [("n\n", 130), ("\n", 130), ("other\n", 130), ("y\n", 0), ("Yes\n", 0), ("", 0)],
)
def test_a_topic_is_deleted_unless_the_prompt_is_declined(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    answer: str,
    code: int,
) -> None:
    assert run(["topic", "create", "t"]) == 0
    (tmp_path / "answer").write_text(answer)
    with (tmp_path / "answer").open() as stdin, monkeypatch.context() as patch:
        patch.setattr(sys, "stdin", stdin)
        assert run(["topic", "delete", "t"]) == code
    assert ("t was not deleted" in capsys.readouterr().err) == (code != 0)
    assert run(["topic", "show", "t"]) == (1 if code == 0 else 0)


def test_a_partial_second_replay_does_not_rewind_the_replay_offset(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.create_topic("failing", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        sent = [producer.submit(Message("failing", b"%d" % n)) for n in range(50)]
        for future in sent:
            future.result()
    with PushConsumer(
        "g",
        subscriptions={"failing": "*"},
        consume_from=ConsumeFrom.EARLIEST,
        nameserver=cluster.nameserver,
    ) as consumer:
        count = 0

        def give_up(message: ReceivedMessage) -> None:
            nonlocal count
            count += 1
            message.nack(dead_letter=True)
            if count == len(sent):
                consumer.stop()

        consumer.run(give_up)

    for wanted, is_cut in ((49, True), (50, False)):
        capsys.readouterr()
        assert run(["dlq", "show", "g", "--count", str(wanted), "--json"]) == 0
        shown = capsys.readouterr()
        assert len(json.loads(shown.out)) == wanted
        assert ("more than 49" in shown.err) == is_cut

    def replayed(*options: str) -> int:
        capsys.readouterr()
        assert run(["dlq", "replay", "g", "--rate", "10000", "--json", *options]) == 0
        return len(json.loads(capsys.readouterr().out)["replayed"])

    assert replayed() == 50
    assert replayed("--all", "--count", "45") == 45
    assert replayed() == 0


def test_a_replay_to_a_running_ordered_group_is_refused(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.create_topic("sorted", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send(Message("sorted", b"payment"))
    options = {"consume_from": ConsumeFrom.EARLIEST, "nameserver": cluster.nameserver}
    with PushConsumer("sorter", subscriptions={"sorted": "*"}, ordered=True, **options) as consumer:
        (message := consumer.poll(30)).nack(dead_letter=True)
        assert run(["message", "retry", message.offset_message_id, "--group", "sorter"]) != 0
        wait_until(lambda: run(["dlq", "replay", "sorter", "--to", "topic", "--dry-run"]) == 0)
        assert run(["dlq", "replay", "sorter"]) != 0
    assert "replay with --to topic" in " ".join(capsys.readouterr().err.split())


def test_the_waiting_copy_of_a_delayed_message_is_not_retried(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.create_topic("later", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        sent = producer.send(Message("later", b"payment"), delay=3600)
    assert run(["message", "retry", sent.offset_message_id, "--group", "any"]) != 0
    assert f"its unique key {sent.message_id}" in " ".join(capsys.readouterr().err.split())
