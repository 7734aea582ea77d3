"""A daemon that gives the Kubernetes node DNS records of headless Services, and volumes."""

import json
import secrets
import shutil
import time
import traceback
import urllib.request
from pathlib import Path
from typing import Any

API_PROXY_PORT = 26001
HOSTS = Path("/run/cluster-dns/hosts")
VOLUMES = Path("/var/lib/volumes")
VOLUME_COUNT = 30
STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {
        "name": "local",
        "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
    },
    "provisioner": "kubernetes.io/no-provisioner",
    "volumeBindingMode": "WaitForFirstConsumer",
}


def api(method: str, path: str, body: object = None) -> Any:
    request = urllib.request.Request(
        f"http://127.0.0.1:{API_PROXY_PORT}/{path}",
        data=json.dumps(body).encode() if body else None,
        headers={"Content-Type": "application/json"},
        method=method,
    )
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def publish_names() -> None:
    """Write a record for each ready endpoint, as a cluster's DNS server would serve it."""
    lines = []
    for item in api("GET", "apis/discovery.k8s.io/v1/endpointslices")["items"]:
        about = item["metadata"]
        service = about["labels"]["kubernetes.io/service-name"]
        name = f"{service}.{about['namespace']}.svc.cluster.local"
        for endpoint in item.get("endpoints") or ():
            if endpoint["conditions"].get("ready"):
                own = f"{endpoint['hostname']}.{name}" if "hostname" in endpoint else ""
                lines.append(f"{endpoint['addresses'][0]} {own} {name}\n")
    text = "".join(sorted(lines))
    if not HOSTS.exists() or HOSTS.read_text() != text:
        draft = HOSTS.with_name(".draft")  # dnsmasq ignores hidden files
        draft.write_text(text)
        draft.replace(HOSTS)


def provide_volumes() -> None:
    """Replace released volumes with empty ones. Unlike `hostPath`, `local` honours `fsGroup`."""
    volumes = api("GET", "api/v1/persistentvolumes")["items"]
    for volume in volumes:
        if volume["status"].get("phase") == "Released":
            name = volume["metadata"]["name"]
            api("DELETE", f"api/v1/persistentvolumes/{name}")
            shutil.rmtree(VOLUMES / name, ignore_errors=True)
    for _ in range(VOLUME_COUNT - len(volumes)):
        name = f"local-{secrets.token_hex(4)}"
        (VOLUMES / name).mkdir(parents=True)
        here = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "1Ti"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(VOLUMES / name)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        }
        api("POST", "api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})


if __name__ == "__main__":
    while True:
        try:
            publish_names()
            provide_volumes()
        except OSError:
            traceback.print_exc()
        time.sleep(1)
