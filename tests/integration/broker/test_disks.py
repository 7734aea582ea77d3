"""Tests of a single broker's behaviour and restart on a failing or full disk."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.config import BrokerConfig
from broker.server import Broker
from dledger.errors import DiskFailureError
from store.filesystem import OsFileSystem
from tests.support.brokers import InspectableBroker, TestClient, config_for, replica_entries
from tests.support.preconditions import small_file_system
from tests.support.waiting import until

pytestmark = [pytest.mark.steady_time, pytest.mark.real_disk]

MIB = 1 << 20
STORE = {"segment_bytes": MIB, "disk_free_min_bytes": 64 * 1024, "map_bytes": MIB}


class FailingFileSystem(OsFileSystem):
    is_failing = False

    def sync(self, file: int) -> None:
        if self.is_failing:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        super().sync(file)


def config(directory: Path) -> BrokerConfig:
    (entry,) = replica_entries(1)
    return config_for(directory, entry["id"], [entry], store=STORE)


async def serving(settings: BrokerConfig, **parts: object) -> tuple[Broker, TestClient]:
    broker = InspectableBroker(settings, **parts)  # type: ignore[arg-type]
    await broker.start()
    await until(lambda: broker.raft.is_serving, "it serves")
    return broker, TestClient(broker.address)


async def test_the_state_is_rebuilt_after_a_disk_failure(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    settings, fs = config(tmp_path), FailingFileSystem()
    broker, client = await serving(settings, fs=fs)
    await client.create_topic("t", queues=1)
    assert (await client.send("t", b"kept")).code == 0
    fs.is_failing = True
    sending = asyncio.ensure_future(client.send("t", b"unknown"))
    assert isinstance(await broker.wait_failed(), DiskFailureError)
    await broker.stop()
    await asyncio.gather(sending, return_exceptions=True)
    await client.close()
    assert "state discarded" not in caplog.text
    broker, client = await serving(settings)
    assert "state discarded" in caplog.text
    topic = broker.store.topic("t")
    assert topic is not None and broker.store.queue_bounds(topic.topic_id, 0)[1] >= 1
    await client.close()
    await broker.stop()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a 24 MiB tmpfs and yield its path."""
    with small_file_system(tmp_path / "disk", 24 << 20) as path:
        yield path


@pytest.mark.parametrize("end", ["stopped", "killed", "power cut"])
async def test_a_replica_starts_on_a_completely_full_disk(small_disk: Path, end: str) -> None:
    settings = config(small_disk)
    broker, client = await serving(settings, boot_id=lambda: "boot-1")
    await client.create_topic("t", queues=1)
    for number in range(40):
        assert (await client.send("t", b"%d" % number + bytes(50_000))).code == 0
    await client.close()
    await (broker.stop() if end == "stopped" else broker.crash())
    free = os.statvfs(small_disk)
    (small_disk / "ballast").write_bytes(bytes(free.f_bavail * free.f_frsize))
    assert not os.statvfs(small_disk).f_bavail
    boot = "boot-2" if end == "power cut" else "boot-1"
    broker, client = await serving(settings, boot_id=lambda: boot)
    assert (await client.pull("t", 30)).code == 0
    assert (await client.send("t", bytes(50_000))).code != 0
    (small_disk / "ballast").unlink()
    await until(lambda: not broker._services.context.gate.is_disk_full, "there is space")
    assert (await client.send("t", bytes(50_000))).code == 0
    await client.close()
    await broker.stop()
