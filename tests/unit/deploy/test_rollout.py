"""Tests for deploy/kubernetes/rollout.py against a model of the Kubernetes API."""

import importlib.util
import itertools
import json
from pathlib import Path
from types import SimpleNamespace

import pytest

SCRIPT = Path(__file__).resolve().parents[3] / "deploy/kubernetes/rollout.py"
PODS = [f"broker-a-{ordinal}" for ordinal in range(3)]


class Cluster:
    """One StatefulSet with OnDelete and no disruption budget. Pods change when the script sleeps.

    An evicted pod terminates (still reported as ready), is absent, starts, and becomes ready.
    """

    def __init__(self, script):
        self.script = script
        self.now = 0.0
        self.revision, self.observed_generation = "new", 2
        self.revisions = dict.fromkeys(PODS, "old")
        self.phases = dict.fromkeys(PODS, "ready")
        self.broken = set()  # pairs of pod and revision that never become ready
        self.eviction_errors = []
        self.evicted = []

    def break_pod(self, name, revision):
        self.broken.add((name, revision))
        if self.revisions[name] == revision:
            self.phases[name] = "starting"

    def sleep(self, seconds):
        self.now += seconds
        for name, phase in self.phases.items():
            if phase == "terminating":
                self.phases[name] = "absent"
            elif phase == "absent":
                self.phases[name], self.revisions[name] = "starting", self.revision
            elif (name, self.revisions[name]) not in self.broken:
                self.phases[name] = "ready"

    def pod(self, name):
        labels = {"controller-revision-hash": self.revisions[name]}
        metadata = {"name": name, "uid": f"{name}-{self.revisions[name]}", "labels": labels}
        if self.phases[name] == "terminating":
            metadata["deletionTimestamp"] = "2026-01-01T00:00:00Z"
        ready = {"type": "Ready", "status": str(self.phases[name] != "starting")}
        return {"metadata": metadata, "status": {"conditions": [ready]}}

    def kubectl(self, verb, _raw, path, *_more, body=""):
        if (verb, path) == ("get", "/apis/apps/v1/namespaces/dledger/statefulsets/broker-a"):
            revision = self.revision if self.observed_generation == 2 else "old"
            status = {"observedGeneration": self.observed_generation, "updateRevision": revision}
            return {"metadata": {"generation": 2}, "spec": {"replicas": 3}, "status": status}
        if (verb, path) == ("get", "/api/v1/namespaces/dledger/pods"):
            return {"items": [self.pod(name) for name in PODS if self.phases[name] != "absent"]}
        name = json.loads(body)["metadata"]["name"]
        assert (verb, path) == ("create", f"/api/v1/namespaces/dledger/pods/{name}/eviction")
        if self.eviction_errors:
            raise self.script.RolloutError(f"Error from server ({self.eviction_errors.pop()}): no")
        assert all(self.phases[other] == "ready" for other in PODS if other != name), self.phases
        self.phases[name] = "terminating"
        self.evicted.append(name)
        return {}

    def roll_out(self):
        return self.script.main(["broker-a", "--timeout", "100"])

    def is_updated(self):
        states = {(self.phases[name], self.revisions[name]) for name in PODS}
        return states == {("ready", self.revision)}


@pytest.fixture
def cluster():
    spec = importlib.util.spec_from_file_location("rollout", SCRIPT)
    script = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(script)
    made = Cluster(script)
    script.kubectl = made.kubectl
    script.time = SimpleNamespace(monotonic=lambda: made.now, sleep=made.sleep)
    return made


def test_each_pod_is_replaced_once_from_any_initial_state(cluster):
    for phases in itertools.product(["ready", "starting", "terminating", "absent"], repeat=3):
        cluster.phases = dict(zip(PODS, phases, strict=True))
        cluster.revisions, cluster.evicted = dict.fromkeys(PODS, "old"), []
        assert cluster.roll_out() == 0
        assert cluster.is_updated()
        assert len(cluster.evicted) == len(set(cluster.evicted))


def test_no_ready_pod_is_evicted_while_a_lower_ordinal_is_not_ready(cluster, capsys):
    cluster.break_pod("broker-a-0", "old")
    cluster.break_pod("broker-a-0", "new")
    assert cluster.roll_out() == 1
    assert cluster.evicted == ["broker-a-0"]
    assert "not updated within 100 s (not ready: broker-a-0)" in capsys.readouterr().err


def test_a_bad_revision_affects_one_pod_and_can_be_rolled_back(cluster):
    for name in PODS:
        cluster.break_pod(name, "new")
    assert cluster.roll_out() == 1
    cluster.revision = "old"
    assert cluster.roll_out() == 0
    assert cluster.is_updated()
    assert cluster.evicted == ["broker-a-2", "broker-a-2"]


def test_an_eviction_rejected_by_the_disruption_budget_is_retried(cluster):
    cluster.eviction_errors = ["TooManyRequests", "Conflict"]
    assert cluster.roll_out() == 0
    assert cluster.is_updated()


def test_any_other_error_ends_the_rollout(cluster):
    cluster.eviction_errors = ["Forbidden"]
    assert cluster.roll_out() == 1
    assert cluster.evicted == []


def test_a_stale_status_is_not_treated_as_success(cluster):
    cluster.observed_generation = 1
    assert cluster.roll_out() == 1


def test_the_default_is_every_stateful_set_of_dledger(cluster, capsys):
    apps = {"broker-b": "dledger", "db": "other", "nameserver": "dledger", "broker-a": "dledger"}
    items = [
        {
            "metadata": {"name": name},
            "spec": {"template": {"metadata": {"labels": {"app.kubernetes.io/name": app}}}},
        }
        for name, app in apps.items()
    ]
    cluster.script.kubectl = lambda *_: {"items": items}
    assert cluster.script.stateful_sets("mq") == ["nameserver", "broker-a", "broker-b"]
    items.clear()
    assert cluster.script.main([]) == 1
    assert "has no dledger cluster" in capsys.readouterr().err


@pytest.mark.parametrize("is_broken", [False, True])
def test_old_nameservers_stay_until_a_new_broker_is_ready(cluster, is_broken):
    nameservers = Cluster(cluster.script)  # its pods are renamed in requests and responses

    def ask_nameservers(*arguments, body=""):
        *arguments, body = (each.replace("nameserver", "broker-a") for each in (*arguments, body))
        response = json.dumps(nameservers.kubectl(*arguments, body=body))
        return json.loads(response.replace("broker-a", "nameserver"))

    def kubectl(*arguments, body=""):
        if arguments[2].endswith("/pods"):
            items = cluster.kubectl(*arguments)["items"] + ask_nameservers(*arguments)["items"]
            return {"items": items}
        ask = ask_nameservers if "nameserver" in arguments[2] else cluster.kubectl
        return ask(*arguments, body=body)

    cluster.script.kubectl = kubectl
    cluster.script.time.sleep = lambda seconds: [it.sleep(seconds) for it in (cluster, nameservers)]
    if is_broken:
        cluster.break_pod("broker-a-2", "new")
    assert cluster.script.main(["nameserver", "broker-a", "--timeout=100"]) == int(is_broken)
    assert len(nameservers.evicted) == len(cluster.evicted) == (1 if is_broken else 3)
