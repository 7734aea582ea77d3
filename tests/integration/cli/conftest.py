"""Fixtures of the tests of the command line."""

import pytest
from typer.main import get_command

from cli.__main__ import app

COMMANDS = get_command(app)


@pytest.fixture(autouse=True)
def prebuilt_commands(monkeypatch):
    """Build the command tree once, instead of for each command that a test runs."""
    monkeypatch.setattr("cli.main.app", COMMANDS)
