"""Tests of CLI commands that must wait for a full disk, an election or a slow replica."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from cli.commands.consume import ConsumeJob, Output, run_consume
from cli.commands.produce import ProduceJob, run_produce
from cli.streams.input import open_input
from cli.streams.message_parser import MessageParser
from cli.streams.send_report import ProduceCounts
from cli.streams.shutdown import ShutdownSignals
from dledger.client.admin.partial_cluster import PartialAdmin, PartialSession
from dledger.errors import ConnectFailedError, DiskFullError
from dledger.model import ConsumeFrom
from store.filesystem import OsFileSystem
from tests.support.cluster import cluster
from tests.support.consuming import fill
from tests.support.fake_broker import FakeReplica
from tests.support.fake_cluster import FakeCluster


def test_waiting_commands_report_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: list[str] = []
    monkeypatch.setattr("cli.streams.wait_notices.print_notice", said.append)
    monkeypatch.setattr("cli.streams.wait_notices.QUIET_S", 0.1)

    async def told(work: asyncio.Task[object], what: str) -> None:
        async with asyncio.timeout(60):
            while not any("disk full" in text for text in said):
                assert not work.done(), work
                await asyncio.sleep(0.05)
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)
        assert all(text.startswith("waiting: ") for text in said), what
        said.clear()

    def refuse() -> None:
        raise DiskFullError("disk full: the log has no room (test)")

    async def run() -> None:
        (tmp_path / "lines").write_text("y\n")
        timing = {"disk_check_s": 1000.0}
        async with cluster(tmp_path, 1, timing=timing) as running:
            await running.create_topic("t")
            [broker] = running.brokers.values()
            gate = broker._require().context.gate
            monkeypatch.setattr(OsFileSystem, "free_bytes", lambda *_: 0)
            gate.measure()
            job = ConsumeJob(
                topic="t", group="new", nameserver=running.nameserver, start=ConsumeFrom.EARLIEST
            )
            with ShutdownSignals() as ending, open_input(str(tmp_path / "lines")) as source:
                with monkeypatch.context() as patch:  # only a full log refuses offsets
                    patch.setattr(gate, "check", refuse)
                    consuming = run_consume(job, Output(), ending)
                    await told(asyncio.create_task(consuming), "consume")
                job_ = ProduceJob(
                    form=MessageParser(topic="t"), nameserver=running.nameserver, timeout_s=5.0
                )
                sending = run_produce(job_, source, ProduceCounts(), ending)
                await told(asyncio.create_task(sending), "produce")

    asyncio.run(run())


@pytest.mark.parametrize("timeout_s", [0.0, 1.0])
@pytest.mark.usefixtures("capfd")
@pytest.mark.virtual_time
def test_an_election_is_not_mistaken_for_an_empty_topic(
    monkeypatch: pytest.MonkeyPatch, timeout_s: float
) -> None:
    """The election outlasts --timeout, and the first pull response is then delayed."""
    pull = FakeReplica._on_pull_message
    pulls = 0

    def late(*arguments: Any) -> None:
        nonlocal pulls
        pulls += 1
        delay_s = 0.3 * timeout_s if pulls == 1 else 0
        asyncio.get_running_loop().call_later(delay_s, pull, *arguments)

    monkeypatch.setattr(FakeReplica, "_on_pull_message", late)

    async def run() -> None:
        async with FakeCluster() as cluster:
            await fill(cluster, 2)
            cluster.group.leader = None
            asyncio.get_running_loop().call_later(1.5, cluster.group.elect, 0)
            job = ConsumeJob(
                topic="t",
                group="g",
                nameserver=cluster.nameserver,
                start=ConsumeFrom.EARLIEST,
                timeout_s=timeout_s,
            )
            output = Output()
            with ShutdownSignals() as ending:
                assert await run_consume(job, output, ending), "it ended by itself"
            assert output.count == 2

    asyncio.run(run())


def test_one_probe_timeout_does_not_mark_a_broker_group_unreachable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Commands first probe the broker groups, with a short timeout for each replica."""
    probe = PartialSession._probe
    failed: list[str] = []

    async def late(session: PartialSession, address: str) -> Any:
        if address not in failed:
            failed.append(address)
            raise ConnectFailedError(f"no connection to {address} in time (test)")
        return await probe(session, address)

    monkeypatch.setattr(PartialSession, "_probe", late)

    async def run() -> None:
        async with FakeCluster() as cluster, PartialAdmin(nameserver=cluster.nameserver) as admin:
            assert await admin.find_unavailable() == {}
            assert failed, "the first look was in vain"

    asyncio.run(run())
