"""A Kubernetes cluster of one node, with a real kubelet, inside the isolated machine."""

import json
import secrets
import sys
from pathlib import Path

from tests.deploy import images
from tests.deploy.kubernetes_addons import API_PROXY_PORT, HOSTS, STORAGE_CLASS
from tests.deploy.shell import daemon, daemon_log, eventually, run, succeeds

ADDRESS = "10.88.0.1"
STATE = Path("/var/lib/kubernetes")
SOCKET = "/run/cri/containerd.sock"
PAUSE = "localhost/pause:1"
CTR = f"ctr --address {SOCKET} --namespace k8s.io"

CONTAINERD = f"""
version = 2
root = "{STATE}/containerd"
state = "/run/cri"
grpc.address = "{SOCKET}"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{STATE}/cni" }}
"""
NETWORK = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "plugins": [
        {
            "type": "bridge",
            "bridge": "cni0",
            "isDefaultGateway": True,
            "ipam": {"type": "host-local", "subnet": "10.88.0.0/16"},
        }
    ],
}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": f"unix://{SOCKET}",
    "featureGates": {"KubeletInUserNamespace": True},  # tolerates read-only kernel settings
    "cgroupDriver": "cgroupfs",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "failSwapOn": False,
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"nodefs.available": "100Mi"},
    "makeIPTablesUtilChains": False,
    "runtimeRequestTimeout": "10m",
    "syncFrequency": "15s",  # how soon a pod sees a changed Secret or ConfigMap
}


class KubernetesNode:
    """The cluster that `kubectl` and `helm` use. Pods reach the machine at `address`."""

    address = ADDRESS

    def start(self) -> None:
        """Start whatever is not running, and wait until pods can be scheduled."""
        if not STATE.exists():
            _create_network()
            _write_configuration()
        daemon("containerd", "containerd", "--config", STATE / "containerd.toml")
        _start_control_plane()
        self.load_image(images.with_program(PAUSE, "busybox", "sleep", "inf", base="scratch"))
        daemon(
            "kubelet",
            "kubelet",
            _kubeconfig_option(),
            f"--config={STATE}/kubelet.json",
            f"--node-ip={ADDRESS}",
            "--node-labels=topology.kubernetes.io/zone=a",
        )
        _start_addons()
        ready = ["kubectl", "wait", "--for=condition=Ready", "node/node"]
        eventually(lambda: succeeds(*ready), lambda: daemon_log("kubelet"))
        account = ["kubectl", "get", "serviceaccount", "default"]
        eventually(lambda: succeeds(*account), lambda: daemon_log("controllers"))

    def load_image(self, tag: str) -> None:
        """Copy an image from Docker. The kubelet would try to pull the tag `latest`."""
        loaded = STATE / f"image-{tag.replace('/', '-')}"
        identity = run("docker", "images", "--quiet", tag)
        if not loaded.exists() or loaded.read_text() != identity:
            run("bash", "-o", "pipefail", "-c", f"docker save {tag} | {CTR} images import -")
            loaded.write_text(identity)


def _kubeconfig_option() -> str:
    return f"--kubeconfig={Path.home()}/.kube/config"


def _create_network() -> None:
    # Without an address of its own, a bridge changes its address as pods come and go.
    run("ip", "link", "add", "cni0", "address", "02:00:0a:58:00:01", "type", "bridge")
    run("ip", "address", "add", f"{ADDRESS}/16", "dev", "cni0")
    run("ip", "link", "set", "cni0", "up")
    run("iptables", "-I", "FORWARD", "-i", "cni0", "-o", "cni0", "-j", "ACCEPT")


def _write_configuration() -> None:
    (STATE / "cni").mkdir(parents=True)
    (STATE / "cni/pods.conflist").write_text(json.dumps(NETWORK))
    (STATE / "containerd.toml").write_text(CONTAINERD)
    (STATE / "kubelet.json").write_text(json.dumps(KUBELET))
    run("openssl", "genrsa", "-out", STATE / "accounts.key", 2048)
    token = secrets.token_hex()
    (STATE / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    for arguments in (
        f"set-cluster local --server=https://{ADDRESS}:6443 --insecure-skip-tls-verify",
        f"set-credentials admin --token={token}",
        "set-context local --cluster=local --user=admin",
        "use-context local",
    ):
        run("kubectl", "config", *arguments.split())


def _start_control_plane() -> None:
    daemon("etcd", "etcd", f"--data-dir={STATE}/etcd", "--unsafe-no-fsync")
    daemon(
        "apiserver",
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        f"--cert-dir={STATE}/certificates",
        f"--advertise-address={ADDRESS}",
        f"--token-auth-file={STATE}/tokens.csv",
        "--authorization-mode=AlwaysAllow",
        f"--service-account-key-file={STATE}/accounts.key",
        f"--service-account-signing-key-file={STATE}/accounts.key",
        "--service-account-issuer=local",
        "--service-cluster-ip-range=10.96.0.0/16",
        "--kubelet-preferred-address-types=InternalIP",
    )
    eventually(lambda: succeeds("kubectl", "get", "--raw=/readyz"), lambda: daemon_log("apiserver"))
    # On a busy machine, a component would lose its election and exit.
    common = [_kubeconfig_option(), "--leader-elect=false", "--secure-port=0"]
    daemon("scheduler", "kube-scheduler", *common)
    daemon(
        "controllers",
        "kube-controller-manager",
        *common,
        f"--service-account-private-key-file={STATE}/accounts.key",
        f"--root-ca-file={STATE}/certificates/apiserver.crt",
        "--node-monitor-grace-period=10m",
    )


def _start_addons() -> None:
    run("kubectl", "apply", "-f", "-", input=json.dumps(STORAGE_CLASS))
    HOSTS.parent.mkdir(exist_ok=True)
    daemon(
        "dnsmasq",
        "dnsmasq",
        "--keep-in-foreground",
        "--log-facility=-",
        "--no-resolv",
        "--no-hosts",
        "--local=/#/",
        f"--hostsdir={HOSTS.parent}",
        f"--listen-address={ADDRESS}",
        "--bind-interfaces",
    )
    Path("/etc/resolv.conf").write_text(f"nameserver {ADDRESS}\n")
    daemon("api-proxy", "kubectl", "proxy", f"--port={API_PROXY_PORT}")
    daemon("addons", sys.executable, "-m", "tests.deploy.kubernetes_addons")
