"""Follows docs/operations/kubernetes.md under load, with the page's own commands."""

import json
import os
import ssl
import sys
import urllib.error
import urllib.request

import pytest
import yaml

from tests.deploy import images
from tests.deploy.load import Load
from tests.deploy.manual import blocks
from tests.deploy.shell import ROOT, daemon, eventually, run, succeeds

pytestmark = pytest.mark.timeout(3600)

DOMAIN = "dledger.svc.cluster.local"
NAMESERVERS = ";".join(f"nameserver-{number}.nameserver.{DOMAIN}:9876" for number in range(2))
ANONYMOUS = ["env", f"DLEDGER_NAMESERVER={NAMESERVERS}", "python"]
SMALL = {"requests": {"cpu": "100m", "memory": "128Mi"}}
RESTIC = {
    "RESTIC_PASSWORD": "password",
    "AWS_ACCESS_KEY_ID": "mq",
    "AWS_SECRET_ACCESS_KEY": "secret",
}
UPGRADE = "Upgrade or change values"


def kubectl(*arguments, **options):
    return run("kubectl", "-n", "dledger", *arguments, **options)


def dledger(*arguments):
    return kubectl("exec", "broker-a-0", "--", "dledger", *arguments)


def voters():
    program = (
        "from dledger import Admin\nwith Admin() as admin:\n"
        "    members = admin.replicas('broker-a').members\n"
        "print(*(f'{each.id}:{each.incarnation}' for each in members if each.is_voter))"
    )
    secrets = [
        "DLEDGER_CREDENTIALS=/etc/dledger/cluster.toml",
        "DLEDGER_TLS_CA=/etc/dledger/ca.pem",
    ]
    output = kubectl("exec", "broker-a-0", "--", *ANONYMOUS[:2], *secrets, "python", "-c", program)
    return dict(each.split(":") for each in output.split())


class Operator:
    """A working directory with `values.yaml`, in which the page's commands run."""

    def __init__(self, directory, image):
        self.directory, self.secrets = directory, directory / "dledger-secrets"
        self.values = {
            "image": image,
            "brokers": {"resources": SMALL, "spread": {"nodes": "preferred"}},
            "warmUpSeconds": 10,
        }
        (directory / "deploy").symlink_to(ROOT / "deploy")

    def follow(self, heading, block=0, replace=None, **values):
        """Run a shell block of a section. `values` apply to this block only."""
        sys.stderr.write(f"{heading}\n")
        script = blocks("operations/kubernetes.md", heading, "sh")[block]
        for old, new in (replace or {}).items():
            script = script.replace(old, new)
        (self.directory / "values.yaml").write_text(yaml.safe_dump(self.values | values))
        return run("bash", "-eo", "pipefail", "-c", script, cwd=self.directory, timeout_s=1200)

    def check_refused(self, heading, reason, **values):
        with pytest.raises(AssertionError, match=reason):
            self.follow(heading, **values)

    def start_application(self):
        """Start a pod with a new user's Secret, and return the command that runs Python there."""
        self.follow("Give an application a user", replace={"orders": "load"})
        variables = {
            "DLEDGER_NAMESERVER": NAMESERVERS,
            "DLEDGER_CREDENTIALS": "/shop/shop.toml",
            "DLEDGER_TLS_CA": "/shop/ca.pem",
        }
        container = {
            "name": "shop",
            "image": self.values["image"],
            "command": ["sleep", "3600"],
            "env": [{"name": name, "value": value} for name, value in variables.items()],
            "volumeMounts": [{"name": "shop", "mountPath": "/shop"}],
        }
        spec = {
            "containers": [container],
            "securityContext": {"fsGroup": 10001},
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": False,
            "volumes": [{"name": "shop", "secret": {"secretName": "shop", "defaultMode": 0o440}}],
        }
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "shop"}, "spec": spec}
        run("kubectl", "create", "-f", "-", input=json.dumps(pod))
        run("kubectl", "wait", "--for=condition=ready", "--timeout=5m", "pod/shop")
        return ["kubectl", "exec", "-i", "shop", "--", "python"]

    def install(self):
        """Install a cluster with the topic `load`, and return the application's Python."""
        self.follow("Create the secrets")
        self.follow("Install")
        dledger("topic", "create", "load")
        return self.start_application()


@pytest.fixture
def operator(kubernetes, image, tmp_path):
    yield Operator(tmp_path, image)
    sys.stderr.write(kubectl("get", "pods") + "\n")
    selector = "--selector=app.kubernetes.io/name=dledger"
    sys.stderr.write(
        kubectl(
            "logs",
            selector,
            "--all-containers",
            "--prefix",
            "--ignore-errors",
            "--tail=30",
            check=False,
        )
    )
    run("kubectl", "delete", "--ignore-not-found", "namespace/dledger", "pod/shop", "secret/shop")


@pytest.fixture
def backup_values(kubernetes, tmp_path_factory):
    """Start SeaweedFS as an S3 server that requires a key, and return the chart's `backup`."""
    directory = tmp_path_factory.mktemp("s3")
    key = {"accessKey": RESTIC["AWS_ACCESS_KEY_ID"], "secretKey": RESTIC["AWS_SECRET_ACCESS_KEY"]}
    identity = {"name": "mq", "credentials": [key], "actions": ["Admin", "Read", "List", "Write"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    options = [f"-dir={directory}", f"-ip={kubernetes.address}", f"-s3.config={directory}/s3.json"]
    daemon(
        "s3", "weed", "server", "-s3", "-master.volumeSizeLimitMB=64", "-volume.max=40", *options
    )
    address = f"http://{kubernetes.address}:8333"
    eventually(lambda: succeeds("curl", "--silent", address), "the S3 server")
    restic = images.with_program("localhost/restic:1", "restic")
    kubernetes.load_image(restic)
    repository = f"s3:{address}/backups/{os.getpid()}"
    return {"schedule": "0 0 29 2 *", "repository": repository, "image": restic}


def check_served(load, python=()):
    """Check that no send failed, and that no message is lost."""
    sys.stderr.write(
        f"{len(load.acknowledged)} messages, longest gap {load.longest_gap_s():.1f} s\n"
    )
    load.check(python)
    assert not load.failed


def test_upgrade_and_secure_a_running_cluster(operator, old_image, old_source):
    manifests = (old_source / "deploy/kubernetes/dledger.yaml").read_text()
    for old, new in {
        'image: "dledger"': f"image: {old_image}",
        "kubernetes.io/hostname": "example.com/absent",
        "cpu: 500m": "cpu: 100m",
        "[[groups]]": "[broker.store]\n          retention_hours = 700\n          [[groups]]",
    }.items():
        assert old in manifests
        manifests = manifests.replace(old, new)
    kubectl("apply", "-f", "-", input=manifests)
    run(ROOT / "deploy/kubernetes/rollout.py")
    dledger("topic", "create", "load")
    with Load(ANONYMOUS) as anonymous:
        move = "Move from the plain manifests"
        operator.check_refused(move, "sets retention_hours")
        operator.values["brokers"]["settings"] = {"store": {"retention_hours": 700}}
        operator.check_refused(move, "one stage at a time")
        operator.follow(move, security={"stage": "none"})
        defaults = operator.values["brokers"] | {"settings": {}}
        operator.check_refused(
            UPGRADE, "sets retention_hours", security={"stage": "none"}, brokers=defaults
        )
        assert dledger("--version") == run("dledger", "--version")
        operator.follow("Create the secrets")
        operator.follow(UPGRADE, security={"stage": "permissive"})
        operator.check_refused(UPGRADE, "one stage at a time")
        operator.follow(UPGRADE, security={"stage": "report"})
        application = operator.start_application()
        anonymous.wait_acknowledged()
    for pod in ("broker-a-0", "nameserver-0"):
        kubectl("exec", pod, "--", "dledger", "acl", "missing")
    with Load(application) as load:
        operator.follow(UPGRADE)
        load.wait_acknowledged()
    check_served(anonymous, application)
    check_served(load)
    read = ["dledger", "topic", "list", "--nameserver", NAMESERVERS]
    tls = ["env", f"DLEDGER_TLS_CA={operator.secrets}/ca.pem"]
    assert not succeeds(*read)
    assert not succeeds(*tls, *read)
    run(*tls, f"DLEDGER_CREDENTIALS={operator.secrets}/cluster.toml", *read)


def test_lose_a_volume_change_the_replicas_and_renew_the_certificate(operator):
    with Load(operator.install()) as load:
        operator.follow("Renew the certificate")
        renewed = (operator.secrets / "servers/host.pem").read_text()
        for address in [
            (f"broker-a-0.broker-a.{DOMAIN}", 10911),
            (f"nameserver-0.nameserver.{DOMAIN}", 9876),
        ]:
            eventually(lambda it=address: ssl.get_server_certificate(it) in renewed, "the renewal")
        before = voters()
        operator.follow("Replace a lost volume")
        rebuilt = voters()
        assert [name for name in before if rebuilt[name] != before[name]] == ["broker-a-1"]
        five, four = ([{"name": "broker-a", "replicas": count}] for count in (5, 4))
        operator.check_refused(UPGRADE, "add or remove one at a time", brokerGroups=five)
        operator.check_refused(UPGRADE, "lacks broker-a", brokerGroups=[{"name": "broker-b"}])
        operator.follow("Add a replica", brokerGroups=four)
        assert voters().keys() == {*rebuilt, "broker-a-3"}
        operator.check_refused(UPGRADE, "broker-a-3 still votes")
        operator.follow("Remove a replica")
        assert voters() == rebuilt
        dledger("broker-group", "transfer-leader", "broker-a", "broker-a-1")
        load.wait_acknowledged()
    check_served(load)
    request = urllib.request.Request(f"https://broker-a-0.broker-a.{DOMAIN}:10913/metrics")
    context = ssl.create_default_context(cafile=operator.secrets / "ca.pem")
    with pytest.raises(urllib.error.HTTPError, match="401") as refused:
        urllib.request.urlopen(request, context=context)
    refused.value.close()
    token = (operator.secrets / "metrics.token").read_text().strip()
    request.add_header("Authorization", f"Bearer {token}")
    with urllib.request.urlopen(request, context=context) as response:
        assert b"dledger_broker_info" in response.read()


def test_the_retention_outlives_a_rollback_and_the_release(operator):
    def retention():
        (settings,) = json.loads(dledger("config", "show", "--json")).values()
        return settings["store.retention_hours"]

    operator.values["security"] = {"stage": "none"}
    longer = operator.values["brokers"] | {"settings": {"store": {"retention_hours": "30d"}}}
    operator.follow("Create the secrets")
    operator.follow("Install")
    operator.follow(UPGRADE, brokers=longer)
    operator.check_refused(UPGRADE, "sets retention_hours")
    run("helm", "rollback", "dledger", "-n", "dledger")
    run(ROOT / "deploy/kubernetes/rollout.py")
    assert retention() == "720.0"
    run("helm", "uninstall", "dledger", "-n", "dledger", "--cascade=foreground", "--wait")
    operator.follow("Install")
    assert retention() == "720.0"


def test_recover_one_broker_group_from_a_lost_majority(operator):
    recover = "Recover from a lost majority"
    operator.values["brokerGroups"] = [{"name": "broker-a"}, {"name": "broker-b", "replicas": 1}]
    application = operator.install()
    dledger("broker-group", "transfer-leader", "broker-a", "broker-a-2")
    with Load(application) as load:
        load.wait_acknowledged()
    (operator.directory / "rescue.tar").touch()
    operator.check_refused(recover, "broker-a-0 is not paused", block=2)
    kubectl("delete", "pvc", "data-broker-a-0", "data-broker-a-1", "--wait=false")
    operator.follow(recover)
    for number in range(3):
        running = ["kubectl", "-n", "dledger", "exec", f"broker-a-{number}", "--", "true"]
        eventually(lambda it=running: succeeds(*it), "a running pod")
    operator.check_refused(recover, "no replica's data", block=1, replace={"a-2": "a-0"})
    assert not (operator.directory / "rescue.tar").exists()  # it could be of an earlier incident
    (operator.directory / "rescue").mkdir()  # a download that ended early
    run("tar", "-cf", "rescue.tar", "rescue", cwd=operator.directory)
    operator.check_refused(recover, "holds no backup", block=2, replace={"{0,1,2}": "2"})
    operator.follow(recover, 1)
    locked = {"-- sh": "-- flock /tmp/paused sh"}
    operator.check_refused(recover, "still running in broker-a-0", block=2, replace=locked)
    operator.follow(recover, 2)
    check_served(load)
    with Load(application) as later:
        operator.follow("Replace a lost volume")
        later.wait_acknowledged()
    check_served(later)


def test_add_a_broker_group_back_up_to_s3_and_restore(operator, backup_values):
    groups = ["broker-a", "broker-b"]
    application = operator.install()
    with Load(application) as load:
        operator.values["brokerGroups"] = [
            {"name": "broker-a"},
            {"name": "broker-b", "replicas": 1},
        ]
        operator.follow("Add a broker group")
        operator.values["backup"] = backup_values
        lines = [f"{name}={value}\n" for name, value in RESTIC.items()]
        (operator.secrets / "backup.env").write_text("".join(lines))
        operator.follow("Back up")
        for is_update in (False, True):
            if is_update:
                copied = {"broker-a-1": "broker-a-0", "{0,2}": "{1,2}"}
                operator.follow("Replace a lost volume", replace=copied)
            load.wait_acknowledged()
            backed_up = set(load.acknowledged)
            for name in groups:
                operator.follow("Back up", 1, {"broker-a": name})
    check_served(load)

    kubectl("delete", "namespace", "dledger")
    operator.follow("Create the secrets")
    kubectl(
        "create",
        "secret",
        "generic",
        "dledger-backup",
        f"--from-env-file={operator.secrets}/backup.env",
    )
    newest = {}
    for name in groups:
        repository = f"--repo={backup_values['repository']}/{name}"
        _, newest[name] = json.loads(run("restic", repository, "snapshots", "--json", env=RESTIC))
    restore = {
        "snapshots": {name: each["short_id"] for name, each in newest.items()},
        "until": min(each["tags"][0] for each in newest.values()).removeprefix("until="),
    }
    (operator.directory / "restore.yaml").write_text(json.dumps({"restore": restore}))
    assert "broker-b-0: restored" in operator.follow("Restore")  # each has its own warnings
    kubectl("delete", "pod", "broker-a-2")  # its replacement keeps the restored data
    run(ROOT / "deploy/kubernetes/rollout.py")
    operator.follow("Restore", 1)
    load.check(numbers=backed_up)
    operator.check_refused(UPGRADE, "needs a new installation", restore=restore)
    with Load(application) as later:
        later.wait_acknowledged()
    check_served(later)


@pytest.fixture
def zones(kubernetes):
    """Add four nodes without a kubelet, in three zones, and return the zone of each."""
    nodes = {"a1": "a", "a2": "a", "b1": "b", "c1": "c"}
    objects = []
    for name, zone in nodes.items():
        labels = {
            "test": "zones",
            "kubernetes.io/hostname": name,
            "topology.kubernetes.io/zone": zone,
        }
        # The scheduler prefers the large nodes of zone a.
        size = {"cpu": "64" if zone == "a" else "1", "memory": "64Gi", "pods": "10"}
        volume = {
            "storageClassName": "zones",
            "capacity": {"storage": "1Ti"},
            "accessModes": ["ReadWriteOnce"],
            "hostPath": {"path": "/unused"},
        }
        common = {"apiVersion": "v1", "metadata": {"name": name, "labels": labels}}
        objects.append(common | {"kind": "Node", "status": {"capacity": size, "allocatable": size}})
        objects.append(
            common
            | {
                "kind": "PersistentVolume",
                "spec": volume,
                "metadata": {"name": name, "labels": {"test": "zones"}},
            }
        )
    run("kubectl", "create", "-f", "-", input=yaml.safe_dump_all(objects))
    yield nodes
    run("kubectl", "delete", "nodes,pv", "--selector=test=zones", "--wait=false")


def test_the_replicas_are_spread_over_zones(operator, zones):
    brokers = {
        "spread": {"zones": "required"},
        "nodeSelector": {"test": "zones"},
        "tolerations": [{"operator": "Exists"}],
        "storage": {"className": "zones"},
    }
    operator.follow("Create the secrets")
    values = json.dumps(operator.values | {"brokers": brokers})
    run(
        "helm",
        "install",
        "dledger",
        ROOT / "deploy/helm/dledger",
        "-n",
        "dledger",
        "-f",
        "-",
        input=values,
    )

    def used_zones():
        nodes = kubectl("get", "pods", "-l", "dledger/role=broker", "-o", "jsonpath={..nodeName}")
        return sorted(zones[name] for name in nodes.split())

    eventually(lambda: len(used_zones()) == 3, "the scheduler")
    assert used_zones() == ["a", "b", "c"]
