"""Tests of the rendered Helm chart. `make test-deploy` installs it."""

import functools
import json
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml

from broker.cluster.plan import ClusterPlan
from cli.cluster.plan_host import tls_options
from deploy.helm import generate
from dledger.config import build_config
from dledger.errors import ConfigError
from dledger.version import VERSION
from tests.test_documents import check_commands

pytestmark = pytest.mark.skipif(not shutil.which("helm"), reason="needs Helm: tests/setup.sh")

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
CHART = DEPLOY / "helm/dledger"
STAGES = ["none", "permissive", "report", "enforcing"]
GROUPS = [{"name": "broker-a"}, {"name": "broker-b", "replicas": 5}]
BACKUP = {"schedule": "0 * * * *", "repository": "s3:https://s3.example.com/backups/"}
RESTORE = {"snapshots": {"broker-a": "12345678"}}
EVERYTHING = {"brokerGroups": GROUPS, "backup": BACKUP}
LOG_FORMAT = {"name": "DLEDGER_LOG_FORMAT", "value": "json"}
CLIENTS = [{"namespaceSelector": {"matchLabels": {"team": "shop"}}}]
EXTRAS = {
    "commonLabels": {"team": "platform", "tier": "1"},
    "commonAnnotations": {"owner": "a: b\n\nc"},
    "brokers": {"podLabels": {"tier": "2"}, "podAnnotations": {"a": "b"}, "env": [LOG_FORMAT]},
    "nameservers": {"env": [LOG_FORMAT]},
    "serviceAccount": {"create": True, "annotations": {"role": "backup"}},
    "networkPolicy": {"enabled": True, "clients": CLIENTS},
    "openShift": True,
    "backup": BACKUP,
}


@functools.cache
def helm_template(values):
    command = ["helm", "template", CHART, "--namespace=mq", "--set=image=dledger:1", "--values=-"]
    return subprocess.run(command, input=values, capture_output=True, text=True, check=False)


def render(**values):
    done = helm_template(json.dumps(values))
    assert done.returncode == 0, done.stderr
    objects = filter(None, yaml.load_all(done.stdout, yaml.CSafeLoader))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in objects}


def pods(**values):
    specs = {
        name.partition("/")[2]: each["spec"]
        for name, each in render(**values).items()
        if each["kind"] in ("StatefulSet", "CronJob")
    }
    return {
        name: spec.get("jobTemplate", {"spec": spec})["spec"]["template"]
        for name, spec in specs.items()
    }


def plan_of(pod):
    return build_config(ClusterPlan, tomllib.loads(pod["metadata"]["annotations"]["dledger/plan"]))


def test_the_generated_files_are_current():
    for path, content in generate.files():
        assert path.read_text() == content, "run `make manifests`"


def test_the_chart_has_the_version_of_the_package():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == VERSION


@pytest.mark.parametrize("version", ["1.29", "1.33"])
def test_the_objects_match_the_kubernetes_schema(version):
    validate = pytest.importorskip("kubernetes_validate").validate  # 100 MB of schemas
    restoring = render(backup=BACKUP, restore=RESTORE)["StatefulSet/broker-a"]
    for each in [*render(backup=BACKUP).values(), *render(**EXTRAS).values(), restoring]:
        validate(each, version, strict=True)


def test_containers_run_valid_commands():
    lines = []
    for pod in [*pods(**EVERYTHING).values(), pods(backup=BACKUP, restore=RESTORE)["broker-a"]]:
        for each in pod["spec"].get("initContainers", []) + pod["spec"]["containers"]:
            lines.append(
                each["command"][-1] if "command" in each else " ".join(["dledger", *each["args"]])
            )
            if "lifecycle" in each:
                lines.append(each["lifecycle"]["preStop"]["exec"]["command"][-1])
    script = re.sub(r"(?m)^ *(exec )?", "", "\n".join(lines))
    assert sum(line.startswith("dledger ") for line in script.splitlines()) == 10
    check_commands(f"```sh\n{script}\n```")


@pytest.mark.parametrize("name", ["nameserver", "broker-a", "broker-b"])
def test_pods_start_together_and_are_evicted_one_at_a_time(name):
    objects = render(**EVERYTHING)
    spec = objects[f"StatefulSet/{name}"]["spec"]
    # With OrderedReady, the first replica would wait forever for a majority.
    assert spec["podManagementPolicy"] == "Parallel"
    # With Parallel, RollingUpdate deletes a pod while one with a lower ordinal is not ready.
    assert spec["updateStrategy"] == {"type": "OnDelete"}
    budget = objects[f"PodDisruptionBudget/{name}"]["spec"]
    assert budget["maxUnavailable"] == 1
    selector = budget["selector"]["matchLabels"].items()
    labels = {each: pod["metadata"]["labels"] for each, pod in pods(**EVERYTHING).items()}
    assert [each for each in labels if selector <= labels[each].items()] == [name]
    [server] = spec["template"]["spec"]["containers"]
    assert "readinessProbe" in server
    startup = server["startupProbe"]
    assert startup["periodSeconds"] * startup["failureThreshold"] >= 600


def test_a_backup_has_the_volume_user_and_plan_of_its_replica():
    job, replica = "backup-broker-b", "broker-b-0"
    found = pods(**EVERYTHING)
    claim = {"name": "data", "persistentVolumeClaim": {"claimName": f"data-{replica}"}}
    assert claim in found[job]["spec"]["volumes"]
    assert found[job]["spec"]["securityContext"] == found["broker-b"]["spec"]["securityContext"]
    assert plan_of(found[job]) == plan_of(found["broker-b"])


def test_settings_keep_their_types_and_a_broker_group_overrides_them():
    store = {"retention_hours": "7d", "retention_bytes": 1 << 40}
    own = {
        "name": "broker-b",
        "settings": {"store": {"retention_hours": 1.5}, "auto_create_topics": False},
    }
    brokers = {"settings": {"store": store, "auto_create_topics": True}}
    plan = plan_of(pods(brokers=brokers, brokerGroups=[GROUPS[0], own])["broker-a"])
    configs = [plan.config(plan.replica(name)) for name in ("broker-a-0", "broker-b-2")]
    assert [
        (it.store.retention_hours, it.store.retention_bytes, it.auto_create_topics)
        for it in configs
    ] == [
        (168, 1 << 40, True),
        (1.5, 1 << 40, False),
    ]
    assert configs[1].replica.address == "broker-b-2.broker-b.mq.svc.cluster.local:10911"


def test_a_size_may_be_written_as_in_kubernetes():
    plan = plan_of(pods(brokers={"settings": {"store.retention_bytes": "80Gi"}})["broker-a"])
    assert plan.config(plan.replica("broker-a-0")).store.retention_bytes == 80 << 30


def settings_to_try():
    """Yield values around the bounds of each number, and good and bad ones of the other kinds."""
    numbers = json.loads((CHART / "files/numbers.json").read_text())
    related = {key for smaller, _, larger, _ in numbers["relations"] for key in (smaller, larger)}
    for key, rule in numbers["rules"].items():
        low, high, default = (int(rule[name]) for name in ("low", "high", "default"))
        edges = {-1, 0, low - 1, low, high, high + 1, default * 1000}
        edges |= {30, 31, 150, 300, 301, 450, 600, 1024, 1025} if key in related else set()
        yield from ({key: value} for value in edges if abs(value) < 2**53)
    for key in ("store.retention_hours", "store.segment_bytes", "timers.delay_max_s"):
        values = (0.5, "7", "7d", "1.5 Mi", "64KB", "5M", "5m", "1.5s", "500ms", "0h", "9w9", True)
        yield from ({key: value} for value in values)
    for key, values in {
        "limits.topics_max": ["5", "5s", 1.5],
        "store": [1, {}, {"flush": "async"}, {"flush": "never"}, {"flsuh": "sync"}],
        "auto_create_topics": [False, "false", 0],
        "log_level": ["DEBUG", "debug"],
        "preferred_leader": ["broker-a-0", ""],
        "shared_address": ["mq.example.com:1", "mq", "mq:65536", "10.0.0.256:1", "[::1]:9"],
        "nameservers": [["a:1"], [], ["a:1", "a:1"], ["a"], "a:1"],
        "balancers": [["10.0.1.0/24", "::1"], ["10.0.1.5/24"], ["10.0.1.0/33"], ["lb"]],
        "timers.delay_levels": ["1s 400d", "401d", "1s,2s", "", "1s " * 65],
        "tls.raft": ["disabled", "enforcing", "on"],
        "tls.client_certificates": ["none", "required"],
    }.items():
        yield from ({key: value} for value in values)
    yield {"raft.heartbeat_ms": 500, "raft.election_timeout_min_ms": "2s"}
    yield {
        "raft.election_timeout_min_ms": 3000,
        "raft.election_timeout_max_ms": "4s",
        "raft.check_quorum_ms": "5s",
    }


def is_accepted(plan, settings):
    """Return whether dledger accepts a rendered plan with other settings."""
    own = tomllib.loads("\n".join(f"{key} = {toml(value)}" for key, value in settings.items()))
    [replica, *_] = plan["groups"][0]["replicas"]
    group = {"broker_name": "g", "replicas": [replica | {"id": "g-0"}], **own}
    try:
        build_config(ClusterPlan, plan | {"groups": [group]})
    except ConfigError:
        return False
    return True


def toml(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {toml(each)}" for key, each in value.items()) + "}"
    return json.dumps(value)


def test_the_chart_refuses_exactly_the_settings_that_dledger_refuses():
    cases = {f"g{number}": each for number, each in enumerate(settings_to_try())}
    left, refused = list(cases), set()
    for pattern in (r"/brokerGroups/(\d+)/", r"(?m)^(g\d+): "):  # the schema, then the template
        groups = [{"name": name, "replicas": 1, "settings": cases[name]} for name in left]
        errors = helm_template(json.dumps({"brokerGroups": groups, "security": {"stage": "none"}}))
        found = re.findall(pattern, errors.stderr)
        refused |= {left[int(each)] if each.isdigit() else each for each in found}
        left = [name for name in left if name not in refused]
    assert len(left) > 100 and len(refused) > 100
    pod = pods(security={"stage": "none"})["broker-a"]
    plan = tomllib.loads(pod["metadata"]["annotations"]["dledger/plan"])
    assert not [it for name, it in cases.items() if is_accepted(plan, it) == (name in refused)]


def test_extras_reach_all_objects_and_pods_but_nothing_immutable():
    objects, plain = render(**EXTRAS, monitoring={"enabled": True}), render(backup=BACKUP)
    found = pods(**EXTRAS)
    for each in [*objects.values(), *found.values()]:
        assert each["metadata"]["labels"]["team"] == "platform"
        assert each["metadata"]["annotations"]["owner"] == EXTRAS["commonAnnotations"]["owner"]
    for name in ("selector", "volumeClaimTemplates"):
        assert (
            objects["StatefulSet/broker-a"]["spec"][name]
            == plain["StatefulSet/broker-a"]["spec"][name]
        )
    assert [found[it]["metadata"]["labels"]["tier"] for it in ("nameserver", "broker-a")] == [
        "1",
        "2",
    ]
    assert all(
        LOG_FORMAT in found[it]["spec"]["containers"][0]["env"] for it in ("nameserver", "broker-a")
    )
    assert {pod["spec"]["serviceAccountName"] for pod in found.values()} == {"dledger"}
    assert objects["ServiceAccount/dledger"]["metadata"]["annotations"]["role"] == "backup"
    assert plan_of(found["broker-a"]) == plan_of(pods()["broker-a"])


def test_an_empty_key_means_no_extras():
    brokers = dict.fromkeys(("podLabels", "podAnnotations", "env", "settings"))
    found = pods(commonLabels=None, commonAnnotations=None, brokers=brokers)
    assert found == pods()


def test_the_platform_can_assign_the_user_ids():
    for pod in pods(**EXTRAS).values():
        context = pod["spec"]["securityContext"]
        assert set(context) == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}


def test_the_network_policy_opens_every_port_but_that_of_raft():
    policy, found = render(**EXTRAS)["NetworkPolicy/dledger"]["spec"], pods(**EXTRAS)
    own, clients, metrics = policy["ingress"]
    assert own == {"from": [{"podSelector": policy["podSelector"]}]}
    selector = policy["podSelector"]["matchLabels"].items()
    assert all(selector <= pod["metadata"]["labels"].items() for pod in found.values())
    assert clients["from"] == CLIENTS and "from" not in metrics
    opened = {each["port"] for each in clients["ports"] + metrics["ports"]}
    ports = [it for pod in found.values() for it in pod["spec"]["containers"][0].get("ports", ())]
    assert [it["name"] for it in ports if it["containerPort"] not in opened] == ["raft"]


def test_a_setting_of_null_is_omitted():
    group = {"name": "broker-a", "settings": {"store": {"retention_hours": None}}}
    assert "store" not in plan_of(pods(brokerGroups=[group])["broker-a"]).groups[0]


def test_the_default_requires_tls_and_users():
    found = pods()
    plan = plan_of(found["broker-a"])
    config = plan.config(plan.replica("broker-a-0"))
    assert (config.tls.mode, config.access.report_only) == ("enforcing", False)
    assert config.access.credentials
    assert config.metrics_token_file
    assert {"enforcing", "--credentials", "reads"} <= {*tls_options(plan_of(found["nameserver"]))}


def test_nameservers_require_credentials_a_stage_after_the_brokers_get_them():
    def has_credentials(name):
        return ["access" in plan_of(pods(security={"stage": it})[name]).broker for it in STAGES]

    assert has_credentials("broker-a") == [False, True, True, True]
    assert has_credentials("nameserver") == [False, False, True, True]


def test_no_broker_or_backup_runs_during_a_restore():
    found = pods(backup=BACKUP, restore=RESTORE)
    assert set(found) == {"nameserver", "broker-a"}
    assert [each["command"][0] for each in found["broker-a"]["spec"]["containers"]] == ["sleep"]


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool: tests/setup.sh")
def test_an_alert_fires_for_a_backup_that_is_overdue_or_never_succeeded(tmp_path):
    rules = render(backup=BACKUP, monitoring={"enabled": True})["PrometheusRule/dledger"]["spec"]
    shipped = yaml.safe_load((DEPLOY / "prometheus/alerts.yaml").read_text())
    assert rules["groups"][:-1] == shipped["groups"]
    series = [("created", name, "0x30") for name in ("fine", "late", "never")]
    series += [("status_last_successful_time", "fine", "0+3600x30")]
    series += [("status_last_successful_time", "late", "3600x30")]
    firing = [{"labels": f'{{cronjob="backup-{name}"}}', "value": 1} for name in ("late", "never")]
    test = {
        "interval": "1h",
        "input_series": [
            {
                "series": f'kube_cronjob_{metric}{{namespace="mq",cronjob="backup-{name}"}}',
                "values": values,
            }
            for metric, name, values in series
        ],
        "promql_expr_test": [
            {
                "expr": 'sum by (cronjob) (ALERTS{cronjob!=""})',
                "eval_time": at,
                "exp_samples": expected,
            }
            for at, expected in (("25h", []), ("28h", firing))
        ],
    }
    suite = {"rule_files": ["rules.yaml"], "evaluation_interval": "1h", "tests": [test]}
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(rules))
    (tmp_path / "test.yaml").write_text(yaml.safe_dump(suite))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yaml"], check=True)


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"brokers": {"replica": 5}}, "replica"),
        ({"security": {"stage": "on"}}, "stage"),
        ({"brokerGroups": [GROUPS[0]] * 2}, "broker-a is already in use"),
        ({"brokers": {"settings": {"data_directory": "/x"}}}, "the chart sets data_directory"),
        ({"brokers": {"settings": {"tls.raft": "disabled", "tls": {"raft": "disabled"}}}}, "twice"),
        ({"brokers": {"settings": {"store": {"retention_hour": 1}}}}, "retention_hour"),
        ({"brokers": {"settings": {"store": {"retention_bytes": "80G"}}}}, "such as 64MiB or 1GB"),
        ({"brokers": {"settings": {"broker_name": "other"}}}, "the chart sets broker_name"),
        ({"brokers": {"storage": {"size": "80GiB"}}}, "size"),
        ({"brokers": {"env": [{"name": "DLEDGER_BROKER__X"}]}}, "belong in `settings`"),
        ({"brokers": {"podAnnotations": {"dledger/plan": ""}}}, "dledger/plan itself"),
        ({"commonLabels": {"app.kubernetes.io/name": "mq"}}, "kubernetes.io/name itself"),
        ({"networkPolicy": {"clients": [{"namespace": "shop"}]}}, "namespace"),
        ({"clusterName": "prod.eu"}, "clusterName"),
        ({"clusterName": None}, "clusterName"),
        ({"clusterDomain": "cluster local"}, "clusterDomain"),
        ({"backup": {"schedule": "@daily"}}, "backup.repository is required"),
        ({"backup": BACKUP | {"replica": 3}}, "there is no replica broker-a-3"),
        ({"backup": BACKUP, "restore": {"snapshots": {"broker-a": "latest"}}}, "snapshots"),
        ({"backup": BACKUP, "restore": RESTORE | {"until": "2026-01-31T12:00"}}, "until"),
        ({**EVERYTHING, "restore": RESTORE}, "restore.snapshots lacks broker-b"),
        (
            {**EVERYTHING, "restore": {"snapshots": {"broker-a": "a" * 8, "broker-b": "b" * 8}}},
            "restore.until is required",
        ),
    ],
)
def test_invalid_values_are_refused(values, error):
    done = helm_template(json.dumps(values))
    assert done.returncode
    assert error in done.stderr
