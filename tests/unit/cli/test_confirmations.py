"""Tests that empty input does not confirm the commands that need an answer."""

import io
import sys
from unittest import mock

import pytest

from cli.main import run


@pytest.mark.parametrize(
    ("module", "words", "reads"),
    [
        ("consumer", "consumer release --group shop --topic orders", 0),
        ("broker_group", "broker-group drop-outputs broker-a 7", 1),
    ],
)
def test_empty_input_changes_nothing(monkeypatch, capsys, module, words, reads):
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    monkeypatch.setattr("cli.commands.consumer.show_loss", mock.Mock())
    blocked = [mock.Mock(number=7, unique_keys=["a"])]
    with mock.patch(f"cli.commands.{module}.run_admin", return_value=blocked) as run_admin:
        assert run(words.split()) == 130
    assert run_admin.call_count == reads
    assert "pass --yes" in capsys.readouterr().err
