"""systemd notifications and log formatting for the journal."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
from pathlib import Path

import pytest

from dledger.runtime.systemd import JournalFormatter, ServiceManager
from tests.support.waiting import DEADLINE_S


async def test_ready_watchdog_and_stopping_notifications_are_sent(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(DEADLINE_S)
        environ = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "30000"}
        manager = ServiceManager(environ)
        manager.ready()
        assert systemd.recv(1000) == b"READY=1"
        reporting = asyncio.create_task(manager.report(lambda: "works"))
        for _ in range(3):
            said = await asyncio.to_thread(systemd.recv, 1000)
            assert said == b"WATCHDOG=1\nSTATUS=works"
        reporting.cancel()
        manager.stopping()
        while (said := systemd.recv(1000)) != b"STOPPING=1":
            assert said.startswith(b"WATCHDOG=1")


def test_notifications_are_ignored_without_a_socket(tmp_path: Path) -> None:
    ServiceManager({}).ready()
    ServiceManager({"NOTIFY_SOCKET": str(tmp_path / "absent")}).ready()
    asyncio.run(ServiceManager({}).report(lambda: "never asked"))


def test_lines_for_the_journal_have_a_priority_and_no_time() -> None:
    try:
        raise ValueError("x")
    except ValueError:
        failure = sys.exc_info()
    formatter = JournalFormatter()
    record = logging.LogRecord("broker", logging.WARNING, "", 1, "disk %s", ("full",), None)
    assert formatter.format(record) == "<4>broker disk full"
    record = logging.LogRecord("broker", logging.ERROR, "", 1, "failed", (), failure)
    lines = formatter.format(record).splitlines()
    assert len(lines) > 2
    assert all(line.startswith("<3>") for line in lines)


def test_journal_format_is_used_only_if_stderr_is_the_journal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from dledger.runtime.systemd import log_to_journal

    handler = logging.StreamHandler()
    monkeypatch.setattr(logging.getLogger(), "handlers", [handler])
    monkeypatch.setenv("JOURNAL_STREAM", "1:1")
    assert not log_to_journal()
    found = os.fstat(2)
    monkeypatch.setenv("JOURNAL_STREAM", f"{found.st_dev}:{found.st_ino}")
    assert log_to_journal()
    assert isinstance(handler.formatter, JournalFormatter)
