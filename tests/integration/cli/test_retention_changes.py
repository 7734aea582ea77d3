"""A slip in a change of the retention deletes no backlog."""

import asyncio
import io

import pytest

from cli.main import run
from cli.web.actions.topics import RETENTION
from dledger import Admin, AsyncAdmin, Message, Producer
from dledger.testing import LocalCluster


@pytest.fixture(scope="module")
def cluster():
    """Provide a cluster in which `audit` has a backlog of one hour in two topics."""
    with LocalCluster(replicas=1) as running:
        place = {"nameserver": running.nameserver}
        with Admin(**place) as admin, Producer(**place) as producer:
            for topic in ("ledger", "journal"):
                admin.create_topic(topic, queue_count=1)
                admin.set_committed("audit", admin.queues(topic)[0], 0)
                producer.send_batch([Message(topic, b"x")] * 20)
        running.advance(hours=1)
        yield running


@pytest.fixture
def dledger(cluster, monkeypatch, capsys):
    """Provide a function that runs a command, checks its exit code and returns its output."""

    def command(line, code=0, answer="\n", *, is_terminal=True):
        monkeypatch.setattr("sys.stdin", stdin := io.StringIO(answer))
        stdin.isatty = lambda: is_terminal
        found = run([*line.split(), "--nameserver", cluster.nameserver])
        output = "".join(capsys.readouterr())
        assert found == code, output
        return output

    return command


@pytest.mark.parametrize(
    "option", ["--retention 1M", "--ttl 1M", "--retention off", "--dedup-window none"]
)
def test_an_ambiguous_time_is_refused(dledger, option):
    assert "with its unit" in dledger(f"topic update ledger {option}", 2)


def test_giving_up_unconsumed_messages_needs_a_confirmation(dledger):
    for option in ("--retention 1m", "--ttl 59min"):
        output = dledger(f"topic update ledger {option}", 130)
        assert "audit would lose messages at once: it has not consumed 20" in output
    dledger("topic update ledger --retention 2h")
    dledger("topic update ledger --retention 1m --keep-until-consumed")
    dledger("topic create ledger --no-keep-until-consumed", 130, answer="n\n")
    assert "retention 1min, kept until consumed\n" in dledger("topic show ledger")
    assert "time to live" in dledger("topic update ledger --ttl 59min --yes")
    dledger("topic update ledger --no-keep-until-consumed", answer="y\n")
    assert "kept until consumed" not in dledger("topic show ledger")


def test_so_does_a_shorter_default_retention(dledger):
    for hours in ("1m", "0.5"):
        assert "audit would lose" in dledger(f"config set store.retention_hours={hours}", 130)
    dledger("config set store.retention_hours=3")


def test_a_script_is_told_what_it_gives_up(dledger):
    assert "audit would lose" in dledger("topic update journal --ttl 59min", is_terminal=False)
    dledger("topic update journal --ttl default")


@pytest.mark.parametrize(("retention", "confirm"), [("1m", "journal"), ("2h", "")])
def test_the_console_asks_for_the_name_of_a_topic_that_would_lose(cluster, retention, confirm):
    values = {"topic": "journal", "retention": retention, "keep": "unchanged", "expired": "skip"}

    async def preview():
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            return await RETENTION.preview(admin, values)

    assert asyncio.run(preview()).confirm == confirm
