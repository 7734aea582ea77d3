"""Tests that a simulation depends only on its seed, not on hashing, memory layout or speed."""

from __future__ import annotations

import asyncio
import json
import os
import random
import subprocess
import sys
from typing import Any

import pytest

from broker.cluster.peer_status import PeerStatusClient
from dledger.clock import SystemClock
from jepsen_tests.sim.determinism import disturbed, tripwires
from jepsen_tests.sim.explorer import Job, run_seed
from jepsen_tests.sim.loop import run_virtual
from jepsen_tests.sim.plan import make_plan, plan_for
from jepsen_tests.sim.raft_layer import RaftServer
from jepsen_tests.sim.scenario import Layer, Settings, run_plan
from jepsen_tests.sim.workloads import KINDS

pytestmark = pytest.mark.slow

# Together, the broker seeds cover every client feature and retention.
SEEDS: list[tuple[Layer, tuple[int, ...]]] = [("raft", (3, 8, 24)), ("broker", (6, 50, 53, 430))]
SECONDS = 6.0
DISK_FULL_SEED = 68  # a leader with a full disk queries its peers' free space
# The broker calls getpid, but `SimulatedBroker` replaces the value before it is used.
EXCHANGED = "os.getpid by broker/server.py"

ELSEWHERE = """
import json, sys
from contextlib import nullcontext
from jepsen_tests.sim.determinism import disturbed, tripwires
from jepsen_tests.sim.explorer import Job, run_seed

digests, before = {}, set(sys.modules)
with disturbed() if sys.argv[2] == "disturbed" else nullcontext(), tripwires() as tripped:
    for seed in sys.argv[4:]:
        job = Job(layer=sys.argv[1], seconds=float(sys.argv[3]))
        digests[seed] = run_seed(job, int(seed)).digest
ours = ("broker.", "dledger.", "jepsen_tests.", "nameserver.", "store.")
late = [name for name in set(sys.modules) - before if name.startswith(ours)]
print(json.dumps([digests, tripped, late]))
"""


def elsewhere(layer: Layer, seeds: tuple[int, ...], hash_seed: str, how: str) -> Any:
    command = [sys.executable, "-c", ELSEWHERE, layer, how, str(SECONDS), *map(str, seeds)]
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    ended = subprocess.run(
        command, capture_output=True, text=True, timeout=200, env=environment, check=True
    )
    digests, tripped, late = json.loads(ended.stdout)
    # A run must not import lazily: the checkout could have changed since startup.
    assert late == []
    return {int(seed): digest for seed, digest in digests.items()}, tripped


def test_the_seeds_cover_all_features() -> None:
    broker_seeds = [seed for layer, seeds in SEEDS if layer == "broker" for seed in seeds]
    plans = [plan_for("broker", make_plan(seed)) for seed in broker_seeds]
    assert any(plan.retention_s for plan in plans)
    assert {name for plan in plans for name in plan.features} == set(KINDS)


@pytest.mark.parametrize(("layer", "seeds"), SEEDS)
@pytest.mark.timeout(600)  # three runs, each of which may take 200 s
def test_a_seed_fully_determines_the_run(layer: Layer, seeds: tuple[int, ...]) -> None:
    """The digest of all deliveries and events is equal across processes and hash seeds."""
    here = {seed: run_seed(Job(layer=layer, seconds=SECONDS), seed).digest for seed in seeds}
    assert len(set(here.values())) == len(seeds)
    calm, tripped = elsewhere(layer, seeds, "0", "calm")
    assert calm == here
    assert [text for text in tripped if not text.startswith(EXCHANGED)] == []
    # Reverse the order, to check that no state leaks from one run to the next.
    assert elsewhere(layer, seeds[::-1], "4711", "disturbed")[0] == here


def test_real_free_disk_space_does_not_affect_the_digest(monkeypatch) -> None:
    """Replicas request each other's free disk space."""
    asked, digests = [], set()
    fetch = PeerStatusClient.disk_report
    monkeypatch.setattr(PeerStatusClient, "disk_report", lambda *at: asked.append(1) or fetch(*at))
    for free in (10, 900):
        facts = os.statvfs_result((4096, 4096, 1000, free, free, 0, 0, 0, 0, 255))
        monkeypatch.setattr(os, "statvfs", lambda _path, facts=facts: facts)
        digests.add(run_seed(Job(layer="broker"), DISK_FULL_SEED).digest)
    assert asked
    assert len(digests) == 1


class Unseeded(RaftServer):
    """Replica with an unseeded random number generator."""

    def _make_node(self, log: Any, random_: random.Random) -> Any:
        return super()._make_node(log, random.Random())


def test_unseeded_randomness_changes_the_digest() -> None:
    plan = make_plan(3, seconds=3.0)
    settings = Settings(server_class=Unseeded)
    assert run_plan(plan, settings).digest != run_plan(plan, settings).digest
    with disturbed():
        assert run_plan(plan).digest == run_plan(plan).digest


def test_tripwires_trigger_only_on_product_code() -> None:
    with tripwires() as tripped:
        SystemClock().wall_ms()
        SystemClock().wall_ms()
        random.random()
    assert [text.split(":")[0] for text in tripped] == ["time.time_ns by dledger/clock.py"]


def test_sets_of_tasks_iterate_in_creation_order() -> None:
    async def main() -> None:
        tasks = [asyncio.ensure_future(asyncio.sleep(0)) for _ in range(5)]
        assert list(set(tasks)) == tasks
        await asyncio.gather(*tasks)

    run_virtual(lambda _loop: main())
