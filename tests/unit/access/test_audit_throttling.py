"""The audit log accounts for every denial that it suppresses."""

import asyncio
import logging
import re

import pytest

from dledger.access import audit as module
from dledger.access.audit import Audit
from dledger.clock import SystemClock
from tests.support.waiting import until


@pytest.fixture
def lines(caplog, monkeypatch):
    monkeypatch.setattr(module.logger, "propagate", True)
    caplog.set_level(logging.INFO, module.logger.name)
    return lambda: [record.getMessage() for record in caplog.records]


def total(lines):
    return sum(1 + sum(map(int, re.findall(r"repeated=(\d+)$", line))) for line in lines)


def deny(audit, count):
    for _ in range(count):
        audit.refused("eve", "127.0.0.1", "AUTHENTICATE", "wrong secret", passes=False)


async def test_a_burst_is_counted_when_the_server_stops(lines):
    audit = Audit(SystemClock())
    deny(audit, 5)
    assert len(lines()) == 1
    audit.flush()
    audit.flush()
    assert (len(lines()), total(lines())) == (2, 5)


async def test_a_burst_is_counted_although_no_denial_follows(lines, monkeypatch):
    audit = Audit(SystemClock())
    deny(audit, 1)
    monkeypatch.setattr(module, "SILENCE_S", 0.01)  # shortens the timer, not the open window
    deny(audit, 4)
    await until(lambda: total(lines()) == 5)
    await asyncio.sleep(0)
    assert len(lines()) == 2
