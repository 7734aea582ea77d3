#!/usr/bin/env python3
"""Replaces the outdated pods of StatefulSets, each only while all other pods are ready.

Run it after `helm upgrade`, `kubectl apply` or `kubectl rollout restart`. The pods have the
OnDelete strategy, so Kubernetes replaces none by itself. Pods are evicted, not deleted, so the
PodDisruptionBudget also protects against a node drain at the same time. The script can be
interrupted and run again.

It begins with one nameserver and one broker, the canaries. A nameserver is ready even if no broker
can register with it, so the last old one must stay until a new broker has joined its peers.

Needs kubectl and the standard library.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from typing import Any

POLL_S = 2.0
REVISION = "controller-revision-hash"


class RolloutError(Exception):
    """The rollout cannot continue."""


def kubectl(*arguments: str, body: str = "") -> dict[str, Any]:
    """Runs kubectl and returns its JSON output."""
    command = ["kubectl", "--request-timeout=30s", *arguments]
    done = subprocess.run(command, input=body, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RolloutError(done.stderr.strip())
    output: dict[str, Any] = json.loads(done.stdout)
    return output


def stateful_sets(namespace: str) -> list[str]:
    """Returns the names of dledger's StatefulSets, with the nameservers first."""
    listed = kubectl("get", "--raw", f"/apis/apps/v1/namespaces/{namespace}/statefulsets")["items"]
    names = [
        each["metadata"]["name"]
        for each in listed
        if each["spec"]["template"]["metadata"]["labels"].get("app.kubernetes.io/name") == "dledger"
    ]
    if not names:
        raise RolloutError(f"the namespace {namespace} has no dledger cluster; see --namespace")
    return sorted(names, key=lambda name: (name != "nameserver", name))


def is_ready(pod: dict[str, Any]) -> bool:
    """Returns whether a pod is ready. A terminating pod is not, whatever its conditions say."""
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def evict(namespace: str, pod: dict[str, Any]) -> str:
    """Requests the eviction of a pod; returns a description of the result."""
    name = pod["metadata"]["name"]
    eviction = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": name, "namespace": namespace},
        "deleteOptions": {"preconditions": {"uid": pod["metadata"]["uid"]}},  # not its replacement
    }
    path = f"/api/v1/namespaces/{namespace}/pods/{name}/eviction"
    try:
        kubectl("create", "--raw", path, "--filename", "-", body=json.dumps(eviction))
    except RolloutError as error:
        if "(TooManyRequests)" not in str(error) and "(Conflict)" not in str(error):
            raise
        return f"eviction of {name} refused: {error}"
    return f"evicted {name}"


def advance(namespace: str, name: str, *, is_canary: bool = False) -> str | None:
    """Evicts at most one pod; returns the progress, or None if all are up to date and ready.

    With `is_canary`, only the last pod needs to be up to date.
    """
    path = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}"
    stateful_set = kubectl("get", "--raw", path)
    status = stateful_set.get("status", {})
    if status.get("observedGeneration") != stateful_set["metadata"]["generation"]:
        return "waiting for the StatefulSet controller"
    listed = kubectl("get", "--raw", f"/api/v1/namespaces/{namespace}/pods")["items"]
    pods = {pod["metadata"]["name"]: pod for pod in listed}
    members = [f"{name}-{ordinal}" for ordinal in range(stateful_set["spec"]["replicas"])]
    not_ready = [member for member in members if member not in pods or not is_ready(pods[member])]
    for member in reversed(members):
        pod = pods.get(member)
        if pod is None or "deletionTimestamp" in pod["metadata"]:
            continue
        if is_canary and member != members[-1] and member not in not_ready:
            continue
        is_outdated = pod["metadata"]["labels"][REVISION] != status["updateRevision"]
        if is_outdated and set(not_ready) <= {member}:
            return evict(namespace, pod)
    return f"not ready: {', '.join(not_ready)}" if not_ready else None


def roll_out(namespace: str, name: str, timeout_s: float, *, is_canary: bool = False) -> None:
    """Updates one StatefulSet, or only its canary.

    Raises:
        RolloutError: kubectl failed, or the update did not finish in time.
    """
    deadline = time.monotonic() + timeout_s
    reported = None
    while (progress := advance(namespace, name, is_canary=is_canary)) is not None:
        if progress != reported:
            sys.stderr.write(f"{name}: {progress}\n")
            reported = progress
        if time.monotonic() >= deadline:
            raise RolloutError(f"{name} was not updated within {timeout_s:g} s ({progress})")
        time.sleep(POLL_S)
    if not is_canary:
        sys.stderr.write(f"{name}: all pods are up to date and ready\n")


def main(arguments: list[str] | None = None) -> int:
    """Updates the named StatefulSets in order, and stops at the first failure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="STATEFULSET", help="default: all of dledger")
    parser.add_argument("-n", "--namespace", default="dledger", help="default: dledger")
    parser.add_argument(
        "--timeout", type=float, default=3600, help="seconds for each StatefulSet; default: 3600"
    )
    options = parser.parse_args(arguments)
    try:
        names = options.names or stateful_sets(options.namespace)
        for name in names[:2] if names[0] == "nameserver" else ():
            roll_out(options.namespace, name, options.timeout, is_canary=True)
        for name in names:
            roll_out(options.namespace, name, options.timeout)
    except (RolloutError, OSError) as error:
        sys.stderr.write(f"error: {error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
