"""Tests of `dledger config set` when only some broker groups accept the change."""

from types import SimpleNamespace

import pytest

from cli import unreachable
from cli.commands import config
from cli.main import run
from dledger.codes import ResponseCode


@pytest.fixture
def refusing(monkeypatch):
    """Fake two broker groups and return the set of addresses that reject changes."""
    refusing = set()

    def call(address, *_args, **_options):
        code = ResponseCode.SYSTEM_ERROR if address in refusing else ResponseCode.SUCCESS
        return SimpleNamespace(code=code, remark="no")

    monkeypatch.setattr(config.probe, "call", call)
    monkeypatch.setattr(config, "_leaders", lambda *_args, **_options: ["a:1", "b:1"])
    return refusing


def test_rejection_by_the_first_broker_group_changes_nothing(refusing, capsys):
    refusing.add("a:1")
    assert run(["config", "set", "store.retention_hours=2d"]) == 1
    assert "already changed" not in capsys.readouterr().err


def test_rejection_by_a_later_broker_group_reports_a_partial_change(refusing, capsys):
    refusing.add("b:1")
    assert run(["config", "set", "store.retention_hours=2d"]) == 3
    assert "already changed at a:1" in capsys.readouterr().err


def test_an_unreachable_broker_group_reports_a_partial_change(refusing, monkeypatch):
    def leaders(_nameserver, _group, settings, **_options):
        unreachable.record_unreachable({"broker-b": "it is down"}, changes=bool(settings))
        return ["a:1"]

    monkeypatch.setattr(config, "_leaders", leaders)
    assert run(["config", "set", "store.retention_hours=2d"]) == 3
