"""Tests for warnings about unreachable addresses, certificate expiry and clock skew."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from broker.cluster import environment_checks
from broker.cluster.environment_checks import ClockSkewMonitor, warn_unreachable_addresses
from broker.config import BrokerConfig, ReplicaConfig
from dledger.tls.acceptor import Acceptor
from tests.support.certificates import Certificates
from tests.support.clocks import ManualClock
from tests.support.waiting import until


def config(listen_host: str, host: str, count: int = 1, **changes: Any) -> BrokerConfig:
    replicas = [
        ReplicaConfig(id=f"r{n}", address=f"{host}:{100 + n}", raft_address=f"{host}:{200 + n}")
        for n in range(count)
    ]
    return BrokerConfig(
        replica_id="r0",
        replicas=replicas,
        data_directory=Path(),
        listen_host=listen_host,
        **changes,
    )


def test_an_advertised_address_without_a_listener_causes_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    warn_unreachable_addresses(config("127.0.0.1", "192.0.2.1", count=3))
    clients, replicas = caplog.messages
    assert "the address advertised to clients is 192.0.2.1" in clients
    assert "the other replicas connect to 192.0.2.1" in replicas
    assert all('listen_host = "192.0.2.1"' in line for line in caplog.messages)


@pytest.mark.parametrize(
    ("listen_host", "host", "changes"),
    [
        ("127.0.0.1", "127.0.0.1", {}),
        ("0.0.0.0", "192.0.2.1", {}),
        ("192.0.2.1", "192.0.2.1", {}),
        ("127.0.0.1", "192.0.2.1", {"advertised_host": "127.0.0.1"}),
    ],
)
def test_a_reachable_address_causes_no_warning(
    caplog: pytest.LogCaptureFixture, listen_host: str, host: str, changes: dict[str, str]
) -> None:
    warn_unreachable_addresses(config(listen_host, host, **changes))
    assert caplog.messages == []


def test_an_expiring_raft_only_certificate_causes_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environment_checks, "FIRST_CHECK_S", 0.0)
    certificates = Certificates(tmp_path)
    soon = certificates.file("soon", days=13)
    tls = certificates.section(soon, mode="disabled", raft="enforcing")
    raft: Any = SimpleNamespace(is_serving=False)

    async def warned() -> None:
        own = config("127.0.0.1", "127.0.0.1", tls=tls)
        watching = asyncio.ensure_future(
            environment_checks.monitor_environment(own, raft, expiry=Acceptor(tls).expiry)
        )
        await until(lambda: "soon.pem expires in 13 days" in caplog.text)
        watching.cancel()
        await asyncio.wait([watching])

    asyncio.run(warned())


class Clocks:
    """Fake peers that report configurable clock offsets."""

    def __init__(self) -> None:
        self.ahead_ms: dict[str, float | None] = {}

    async def clock_ahead(self, replica_id: str, _clock: object) -> tuple[float, float] | None:
        ahead_ms = self.ahead_ms[replica_id]
        return None if ahead_ms is None else (ahead_ms, 10.0)


def test_clock_skew_is_logged_once_per_occurrence(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    clocks = Clocks()
    watch = ClockSkewMonitor(clocks, ManualClock())

    def check(**ahead_ms: float | None) -> list[str]:
        caplog.clear()
        clocks.ahead_ms = dict(ahead_ms)
        asyncio.run(watch.check(sorted(ahead_ms)))
        return caplog.messages

    assert check(a=400.0, b=-505.0, c=None) == []
    [line] = check(a=2000.0, b=0.0, c=None)
    assert "the clock of replica a is 2.0 s ahead of this replica's clock" in line
    assert "chrony" in line
    [line] = check(a=2000.0, b=-3000.0, c=None)
    assert "replica b is 3.0 s behind this replica's clock" in line
    assert check(a=0.0, b=-3000.0, c=None) == []
    assert len(check(a=2000.0, b=-3000.0, c=None)) == 1
