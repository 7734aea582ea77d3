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
DOMAIN = "dledger.svc.cluster.local"


def manifests() -> list[dict[str, Any]]:
    return list(yaml.safe_load_all((DEPLOY / "kubernetes/dledger.yaml").read_text()))


def job() -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load((DEPLOY / "kubernetes/rebuild.yaml").read_text())
    return found


def compose() -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    return found


def containers() -> list[dict[str, Any]]:
    sets = [each for each in manifests() if each["kind"] == "StatefulSet"]
    return [each["spec"]["template"]["spec"]["containers"][0] for each in sets]


def test_deployed_plans_match_the_generated_plans() -> None:
    wanted = PlanSpec(
        hosts=[f"broker-a-{number}" for number in range(3)],
        nameserver_hosts=[f"nameserver-{number}" for number in range(2)],
    )
    assert (DEPLOY / "compose.toml").read_text() == plan_text(make_plan(wanted))
    wanted = PlanSpec(
        hosts=[f"broker-a-{number}.broker-a.{DOMAIN}" for number in range(3)],
        nameserver_hosts=[f"nameserver-{number}.nameserver.{DOMAIN}" for number in range(2)],
    )
    [config] = [each for each in manifests() if each["kind"] == "ConfigMap"]
    assert config["data"]["dledger.toml"] == plan_text(make_plan(wanted))


def test_containers_run_valid_cli_commands() -> None:
    commands = [each["args"] for each in containers()]
    commands.append(job()["spec"]["template"]["spec"]["containers"][0]["args"])
    commands += [each["command"] for each in compose()["services"].values() if "command" in each]
    assert len(commands) == 8
    runner = CliRunner()
    for command in commands:
        shown = runner.invoke(app, [*command[:2], "--help"], env={"COLUMNS": "200"}).output
        for argument in filter(lambda word: word.startswith("-"), command[2:]):
            assert argument.partition("=")[0] in shown, command
    stop = containers()[1]["lifecycle"]["preStop"]["exec"]["command"][-1].split()[2:]
    assert runner.invoke(app, [*stop[:2], "--help"]).exit_code == 0


def test_compose_volumes_and_hostnames_match_the_service_names() -> None:
    for name, service in compose()["services"].items():
        if name != "cli":
            assert service["hostname"] == name
            assert service["volumes"] == [f"{name}:/var/lib/dledger"]


def test_manifests_match_the_kubernetes_schema() -> None:
    validate = pytest.importorskip("kubernetes_validate").validate  # 100 MB of schemas
    for version in ("1.29", "1.33"):
        for each in [*manifests(), job()]:
            validate(each, version, strict=True)


def test_every_panel_queries_the_selected_data_source() -> None:
    board = json.loads((DEPLOY / "grafana/dledger.json").read_text())
    panels = [panel for panel in board["panels"] if panel["type"] != "row"]
    assert len(panels) > 10
    variables = {each["name"] for each in board["templating"]["list"]} | {"__rate_interval"}
    for panel in panels:
        assert panel["datasource"]["uid"] == "${source}"
        for target in panel["targets"]:
            assert set(re.findall(r"\$(\w+)", target["expr"])) <= variables


def test_the_rebuild_job_uses_the_volume_and_user_of_the_replica_pod() -> None:
    own, broker = job()["spec"]["template"]["spec"], containers()[1]
    [rebuild] = own["containers"]
    name = rebuild["args"][2]
    [volume] = [each for each in own["volumes"] if each["name"] == "data"]
    assert volume["persistentVolumeClaim"]["claimName"] == f"data-{name}"
    assert rebuild["volumeMounts"] == broker["volumeMounts"]
    [_, brokers] = [each for each in manifests() if each["kind"] == "StatefulSet"]
    pod = brokers["spec"]["template"]["spec"]["securityContext"]
    assert own["securityContext"].items() <= pod.items()


def stateful_sets() -> dict[str, dict[str, Any]]:
    sets = [each for each in manifests() if each["kind"] == "StatefulSet"]
    return {each["metadata"]["name"]: each["spec"] for each in sets}


@pytest.mark.parametrize("name", stateful_sets())
def test_pods_start_together_and_are_never_replaced_by_the_controller(name: str) -> None:
    spec = stateful_sets()[name]
    # With OrderedReady, the first replica would wait forever for a majority.
    assert spec["podManagementPolicy"] == "Parallel"
    # With Parallel, RollingUpdate deletes a pod while one with a lower ordinal is not ready.
    assert spec.get("updateStrategy") == {"type": "OnDelete"}


@pytest.mark.parametrize("name", stateful_sets())
def test_one_disruption_budget_limits_evictions_to_one_pod(name: str) -> None:
    template = stateful_sets()[name]["template"]
    labels = template["metadata"]["labels"].items()
    budgets = [each["spec"] for each in manifests() if each["kind"] == "PodDisruptionBudget"]
    [budget] = [each for each in budgets if each["selector"]["matchLabels"].items() <= labels]
    assert budget["maxUnavailable"] == 1
    assert "readinessProbe" in template["spec"]["containers"][0]


def test_the_documented_rollout_covers_every_stateful_set() -> None:
    command = f"deploy/kubernetes/rollout.py {' '.join(stateful_sets())}\n"
    assert command in (DEPLOY / "kubernetes/dledger.yaml").read_text()
    assert command in (DEPLOY.parent / "docs/operations/kubernetes.md").read_text()
