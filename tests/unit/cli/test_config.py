"""`dledger config set` where only some broker groups take the change."""

from types import SimpleNamespace

import pytest

from cli import runner
from cli.commands import config
from cli.main import run
from dledger.codes import ResponseCode


@pytest.fixture
def refusing(monkeypatch):
    """Two broker groups; those in the set refuse."""
    refusing = set()

    def call(address, *_args, **_options):
        code = ResponseCode.SYSTEM_ERROR if address in refusing else ResponseCode.SUCCESS
        return SimpleNamespace(code=code, remark="no")

    monkeypatch.setattr(config.probe, "call", call)
    monkeypatch.setattr(config, "_leaders", lambda *_args, **_options: ["a:1", "b:1"])
    return refusing


def test_a_change_that_the_first_group_refuses_is_not_made(refusing, capsys):
    refusing.add("a:1")
    assert run(["config", "set", "store.retention_hours=2d"]) == 1
    assert "already changed" not in capsys.readouterr().err


def test_a_change_that_a_later_group_refuses_is_partly_made(refusing, capsys):
    refusing.add("b:1")
    assert run(["config", "set", "store.retention_hours=2d"]) == 3
    assert "already changed at a:1" in capsys.readouterr().err


def test_groups_that_were_not_reached_leave_a_change_partly_made(refusing, monkeypatch):
    def leaders(*_args, changes, **_options):
        runner.note_missing({"broker-b": "it is down"}, changes=changes)
        return ["a:1"]

    monkeypatch.setattr(config, "_leaders", leaders)
    assert run(["config", "set", "store.retention_hours=2d"]) == 3
