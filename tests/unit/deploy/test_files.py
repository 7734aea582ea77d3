"""Tests that the files in deploy/ match the CLI's cluster plans, commands and ports."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from cli.cluster.plan_builder import PlanSpec, make_plan, plan_text
from cli.main import app

yaml = pytest.importorskip("yaml")
DEPLOY = Path(__file__).resolve().parents[3] / "deploy"


def compose() -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    return found


def test_deployed_plans_match_the_generated_plans() -> None:
    wanted = PlanSpec(
        hosts=[f"broker-a-{number}" for number in range(3)],
        nameserver_hosts=[f"nameserver-{number}" for number in range(2)],
    )
    assert (DEPLOY / "compose.toml").read_text() == plan_text(make_plan(wanted))


def test_containers_run_valid_cli_commands() -> None:
    commands = [each["command"] for each in compose()["services"].values() if "hostname" in each]
    assert len(commands) == 5
    runner = CliRunner()
    for command in commands:
        shown = runner.invoke(app, [*command[:2], "--help"], env={"COLUMNS": "200"}).output
        for argument in filter(lambda word: word.startswith("-"), command[2:]):
            assert argument.partition("=")[0] in shown, command


def test_compose_builds_the_image_once_and_demands_no_limits() -> None:
    services = compose()["services"].values()
    assert sum("build" in each for each in services) == 1
    assert {each["pull_policy"] for each in services} == {"never"}
    assert not any("ulimits" in each for each in services)


def test_compose_volumes_and_hostnames_match_the_service_names() -> None:
    for name, service in compose()["services"].items():
        if name != "cli":
            assert service["hostname"] == name
            assert service["volumes"] == [f"{name}:/var/lib/dledger"]


def test_every_panel_queries_the_selected_data_source() -> None:
    board = json.loads((DEPLOY / "grafana/dledger.json").read_text())
    panels = [panel for panel in board["panels"] if panel["type"] != "row"]
    assert len(panels) > 10
    variables = {each["name"] for each in board["templating"]["list"]} | {"__rate_interval"}
    for panel in panels:
        assert panel["datasource"]["uid"] == "${source}"
        for target in panel["targets"]:
            assert set(re.findall(r"\$(\w+)", target["expr"])) <= variables
