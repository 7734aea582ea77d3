"""The configuration of a worker process, passed to it as a JSON file."""

from __future__ import annotations

from pathlib import Path

import msgspec


class WorkerPlan(msgspec.Struct, kw_only=True):
    """The configuration of one worker.

    Attributes:
        kind: The activity to run: a key of `workloads.worker.ACTIVITIES`.
        index: The worker's number. Its processes are numbered from `index * 1_000_000`.
        host: The host that the worker runs on.
        history: The path of the worker's own history file.
        nameserver: The nameserver address, as seen from the host.
        topic: A topic used only by this run.
        queue_count: The topic's number of queues per broker group.
        group: The consumer group for explicit pulls.
        consumers: The consumer group whose members share the queues.
        retry_max: That group's redeliveries before dead-lettering; negative keeps the default.
        replicas: The client address of each replica, by replica id.
        dial: The map from real addresses to proxy addresses, if proxies are used.
        seed: The seed of all random choices.
        processes: The number of sequential processes (appenders and readers).
        rate: The target operations per second of all processes together; 0 is unlimited.
        append_share: The fraction of operations that are appends.
        body_bytes: The size of a message body.
        timeout_s: The time after which an operation is recorded as `info`.
        plant: The name of a positive control to plant in the client, or "".
        database: The SQLAlchemy URL of the run's database server, or "".
    """

    kind: str
    index: int
    host: str
    history: str
    nameserver: str
    topic: str
    queue_count: int = 4
    group: str = "jepsen-readers"
    consumers: str = "jepsen-group"
    retry_max: int = -1
    replicas: dict[str, str] = {}
    dial: dict[str, str] = {}
    seed: int = 0
    processes: int = 40
    rate: float = 0.0
    append_share: float = 0.6
    body_bytes: int = 64
    timeout_s: float = 1.0
    plant: str = ""
    database: str = ""


def save_plan(plan: WorkerPlan, path: Path) -> None:
    """Write a plan to a JSON file."""
    path.write_bytes(msgspec.json.format(msgspec.json.encode(plan), indent=2))


def load_plan(path: Path) -> WorkerPlan:
    """Read a plan from a JSON file."""
    return msgspec.json.decode(path.read_bytes(), type=WorkerPlan)
