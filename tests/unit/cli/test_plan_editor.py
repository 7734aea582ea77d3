"""`dledger config set --cluster` edits a plan and preserves the rest of the file."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from cli.cluster.plan_builder import PlanSpec, make_plan, plan_text
from cli.cluster.plan_editor import change_plan
from cli.errors import CommandError
from dledger.errors import ConfigError

PLAN = plan_text(make_plan(PlanSpec(hosts=["a", "b", "c"])))


@pytest.mark.parametrize(
    "text",
    [
        PLAN + "\n[broker.raft]\n# Why.\nspare_delay_ms = 10  # measured\n",
        PLAN + "\n[broker]\n# Why.\nraft.spare_delay_ms = 10  # measured\n",
        PLAN + "\n[broker]\n# Why.\nraft = {spare_delay_ms = 10}  # measured\n",
    ],
    ids=["table", "dotted", "inline"],
)
def test_only_the_value_changes(tmp_path: Path, text: str) -> None:
    path = tmp_path / "dledger.toml"
    path.write_text(text)
    assert len(change_plan(path, {"raft.spare_delay_ms": "20"})) == 3
    assert path.read_text() == text.replace("spare_delay_ms = 10", "spare_delay_ms = 20")


def test_settings_are_added_and_removed(tmp_path: Path) -> None:
    path = tmp_path / "dledger.toml"
    path.write_text(PLAN)
    change_plan(path, {"raft.spare_delay_ms": "default"})
    assert path.read_text() == PLAN
    change_plan(path, {"raft.spare_delay_ms": "20", "listen_host": "localhost"})
    assert path.read_text().startswith(PLAN)
    expected = {"raft": {"spare_delay_ms": 20}, "listen_host": "localhost"}
    assert tomllib.loads(path.read_text())["broker"] == expected
    change_plan(path, {"raft.spare_delay_ms": "default", "listen_host": "default"})
    assert "spare_delay_ms" not in path.read_text()
    assert "listen_host" not in path.read_text()


def test_an_error_leaves_the_file_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "dledger.toml"
    path.write_text(text := PLAN + '\n[broker]\nlisten_host = "localhost"\n')
    with pytest.raises(ConfigError, match="no_such_setting"):
        change_plan(path, {"no_such_setting": "1"})
    with pytest.raises(CommandError, match="edit the file"):
        change_plan(path, {"listen_host.inner": "1"})
    assert path.read_text() == text
