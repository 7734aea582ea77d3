"""Workload definitions: the workers of each workload and the guarantees to check."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any

from jepsen_tests.hosts.shell import HarnessError

CHECK_AFTER_S = 2.0


class Stage(Enum):
    """The point at which a worker is stopped. Each stage finishes before the next starts."""

    LOAD = "with the load"
    SETTLE = "when all is healed: it waits for what has to happen by itself"
    DRAIN = "last: when its group was given everything"


@dataclass(frozen=True)
class Workload:
    """The definition of a workload.

    Attributes:
        workers: The activity of each worker; each worker runs on its own host.
        rate_max: The upper limit on operations per second.
        acks_min_per_s: The acknowledgement rate below which the verdict is `unknown`.
        supports_external: Whether it can run on a cluster that the harness does not control.
        settings: Additional broker settings.
        promises: `Meta` fields for the guarantees that depend on those settings.
        retry_max: See `WorkerPlan`.
        killable: The activities whose workers are killed and replaced during the load.
        kill_gap_s: The range of the time between two such kills.
        setup: The activity that prepares the run.
        database: The name of the server in `databases.SERVERS` that the workers use, or "".
    """

    name: str
    title: str
    workers: tuple[str, ...]
    queue_count: int = 4
    rate_max: float = 1e9
    acks_min_per_s: float = 50
    supports_external: bool = True
    settings: Mapping[str, Any] = field(default_factory=dict)
    promises: Mapping[str, Any] = field(default_factory=dict)
    retry_max: int = -1
    killable: tuple[str, ...] = ()
    kill_gap_s: tuple[float, float] = (4.0, 9.0)
    setup: str = "setup"
    database: str = ""


_PIPELINE = ("transfer-relay", "transfer-approve", "transfer-debit", "transfer-credit")
_TRANSFERS = Workload(
    "W9",
    "money transfers through an outbox and three stages, whose processes are killed",
    ("transfer-request", "transfer-relay", *_PIPELINE),
    rate_max=600,
    acks_min_per_s=10,
    supports_external=False,
    settings={"timers": {"delay_levels": " ".join(["1s"] * 18)}},
    killable=_PIPELINE,
    kill_gap_s=(1.5, 3.0),
    setup="transfer-setup",
)


def _into_database(name: str, product: str) -> Workload:
    return replace(
        _TRANSFERS,
        name=name,
        title=f"W9 on {product}, ending in an inbox; connections drop and members join",
        workers=(*_TRANSFERS.workers, "transfer-ledger"),
        killable=(*_PIPELINE, "transfer-ledger"),
        database=product.lower(),
    )


WORKLOADS: Mapping[str, Workload] = {
    workload.name: workload
    for workload in (
        Workload("W1", "log: public client and raw wire", ("log-client", "log-wire")),
        Workload("W1-CLIENT", "log: public client", ("log-client", "log-client")),
        Workload("W1-WIRE", "log: raw wire", ("log-wire", "log-wire"), supports_external=False),
        Workload(
            "W2",
            "ordered keys: sent one after the other, consumed in order",
            ("ordered-send", "ordered-consume"),
            rate_max=1600,
        ),
        Workload(
            "W2-GROUP",
            "ordered keys: consumed in order by members that come and go",
            ("ordered-send", "ordered-group"),
            rate_max=1600,
        ),
        Workload(
            "W3",
            "group consumption: members come, go and are killed; offsets are committed",
            ("log-client", "group-consume", "group-member", "offsets"),
            rate_max=2400,
            killable=("group-member",),
        ),
        Workload(
            "W4",
            "transactions: committed, rolled back, or resolved by a check-back",
            ("transact", "group-consume"),
            rate_max=500,
            acks_min_per_s=20,
            settings={
                "transactions": {"immunity_s": CHECK_AFTER_S, "check_interval_s": CHECK_AFTER_S}
            },
            promises={"check_back_after_ms": int(CHECK_AFTER_S * 1000)},
        ),
        Workload(
            "W5",
            "delayed messages: by level, by time, and recalled",
            ("delayed-send", "group-consume"),
            rate_max=400,
            acks_min_per_s=10,
        ),
        Workload(
            "W6",
            "consumers that fail at random: retries and dead letters",
            ("log-client", "retry-consume"),
            rate_max=300,
            acks_min_per_s=10,
            settings={
                "timers": {"delay_levels": "1s 1s 1s 2s 2s 3s 3s 4s 4s 5s 5s 6s 6s 7s 7s 8s"}
            },
            retry_max=2,
        ),
        Workload(
            "GRPC",
            "5.x clients, by gRPC: repeated sends; consumers that are slow, fail and die",
            ("grpc-send", "grpc-consume"),
            rate_max=400,
            acks_min_per_s=10,
            supports_external=False,
            settings={"grpc_port": 0},
        ),
        Workload(
            "W7",
            "small objects: locks on queues, topics' configuration",
            ("locks", "topic-config"),
            rate_max=300,
            acks_min_per_s=10,
        ),
        Workload(
            "W8",
            "a topic that grows, shrinks, and is deleted and created again, while a group reads",
            ("changing-topic", "latest-consume"),
            rate_max=400,
            acks_min_per_s=10,
            supports_external=False,
            promises={"lasting_topics": False, "final_read_required": False},
        ),
        _TRANSFERS,
        _into_database("W9-POSTGRES", "PostgreSQL"),
        _into_database("W9-MARIADB", "MariaDB"),
    )
}

_STAGES: Mapping[str, Stage] = {
    "transact": Stage.SETTLE,
    "delayed-send": Stage.SETTLE,
    "transfer-request": Stage.SETTLE,
    **dict.fromkeys((*_PIPELINE, "transfer-ledger"), Stage.DRAIN),
    "group-consume": Stage.DRAIN,
    "ordered-consume": Stage.DRAIN,
    "ordered-group": Stage.DRAIN,
    "retry-consume": Stage.DRAIN,
    "grpc-consume": Stage.DRAIN,
    "latest-consume": Stage.DRAIN,
}


def stage_of(kind: str) -> Stage:
    """Return the stage at which the workers of an activity are stopped."""
    return _STAGES.get(kind, Stage.LOAD)


def find_workload(name: str) -> Workload:
    """Return the workload with this name, ignoring case.

    Raises:
        HarnessError: The name is unknown.
    """
    found = WORKLOADS.get(name.upper())
    if found is None:
        raise HarnessError(
            f"unknown workload {name.upper()}: expected one of {', '.join(WORKLOADS)}"
        )
    return found
