"""Tests of the order in which steps run. A step takes time by moving the virtual clock."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from broker.scheduling.scheduler import (
    HALF_LIFE_S,
    PATIENCE_S,
    PAUSE_RATIO,
    SHARED_SLICE_S,
    SLICE_S,
    UNIT_S,
    Scheduler,
)
from dledger.teams import Team, TeamDirectory
from tests.support.waiting import until
from tests.support.work_time import take_time

pytestmark = pytest.mark.virtual_time

LONG_S = 1.1 * SLICE_S


class Peer:
    def __init__(self):
        self.context = {}


class Rig:
    def __init__(self):
        self.now = asyncio.get_running_loop().time
        teams = TeamDirectory(Team(name, (name,)) for name in ("shop", "bank"))
        self.scheduler = Scheduler(SimpleNamespace(monotonic=self.now), teams)
        self.done = []

    def request(self, peer, name, cost_s=0.0):
        def step():
            self.scheduler.assign(peer, name, bool)
            take_time(cost_s)
            self.done.append(name)

        self.scheduler.run(peer, step)

    def peer_of(self, name):
        self.scheduler.assign(peer := Peer(), name, bool)
        return peer


async def test_timers_run_between_the_steps_of_a_backlog():
    rig, peer = Rig(), Peer()
    for _ in range(10):
        rig.request(peer, "other", LONG_S)
    asyncio.get_running_loop().call_later(0, rig.done.append, "heartbeat")
    await until(lambda: len(rig.done) == 11)
    assert rig.done.index("heartbeat") <= 2


async def test_cheap_steps_run_at_once_but_not_without_end():
    rig, peer = Rig(), Peer()
    for _ in range(2000):
        rig.request(peer, "other")
    assert len(rig.done) == pytest.approx(SHARED_SLICE_S / UNIT_S, abs=1)
    await until(lambda: len(rig.done) == 2000)


async def test_a_team_gains_nothing_by_many_connections():
    rig = Rig()
    for _ in range(50):
        rig.request(rig.peer_of("shop"), "shop", LONG_S)
    rig.request(rig.peer_of("bank"), "bank")
    await until(lambda: len(rig.done) == 51)
    assert rig.done.index("bank") == 1


async def test_the_connections_of_a_team_take_turns_and_each_keeps_its_order():
    rig = Rig()
    first, second = rig.peer_of("shop"), rig.peer_of("shop")
    for name in ("shop-1", "shop-2", "shop-3", "shop-4"):
        rig.request(first, name, LONG_S)
    rig.request(second, "shop-other", LONG_S)
    await until(lambda: len(rig.done) == 5)
    assert rig.done == ["shop-1", "shop-2", "shop-other", "shop-3", "shop-4"]


async def test_a_connection_that_serves_two_teams_keeps_its_order():
    rig = Rig()
    peer, names = (
        rig.peer_of("shop"),
        [f"{team}-{n}" for n in range(9) for team in ("shop", "bank")],
    )
    for first, second in zip(names[::2], names[1::2], strict=True):
        rig.request(peer, first, LONG_S)
        rig.request(peer, second, LONG_S)
        await asyncio.sleep(0)
    await until(lambda: len(rig.done) == len(names))
    assert rig.done == names


@pytest.mark.parametrize(
    ("step_s", "interval_s", "open_s", "share"),
    [
        pytest.param(0.02, 0.01, 0.003, 1 / PAUSE_RATIO, id="frequent requests"),
        pytest.param(0.02, 0.01, 0, 1 / PAUSE_RATIO, id="frequent requests that end at once"),
        pytest.param(0.02, 0.25, 0.003, 1, id="rare requests"),
        pytest.param(0.02, 0.5, 9, 1 / PAUSE_RATIO, id="requests that stay in progress"),
        pytest.param(0.001, 0.01, 0, 1, id="short steps and requests that end at once"),
        pytest.param(0.001, 0.25, 9, 1, id="short steps and long polls"),
        pytest.param(0.001, 0.01, 0.003, 0.7, id="short steps and frequent requests"),
        pytest.param(0.001, 0.01, 9, 0.2, id="short steps and requests without a gap"),
    ],
)
async def test_the_share_of_a_team_with_a_backlog(step_s, interval_s, open_s, share):
    def send():
        until_s = rig.now() + open_s
        rig.scheduler.assign(bank, "bank", lambda: rig.now() < until_s)

    rig = Rig()
    shop, bank, began_s = rig.peer_of("shop"), rig.peer_of("bank"), rig.now()
    for _ in range(5000):
        rig.request(shop, "shop", step_s)
    while rig.now() < began_s + 4:
        rig.scheduler.run(bank, send)
        await asyncio.sleep(interval_s)
    assert step_s * rig.done.count("shop") / (rig.now() - began_s) == pytest.approx(share, abs=0.07)


async def test_two_busy_teams_leave_no_time_unused():
    def step(peer, name, cost_s):
        rig.scheduler.assign(peer, name, lambda: True)
        take_time(cost_s)
        rig.done.append(cost_s)

    rig = Rig()
    began_s = rig.now()
    for name, cost_s in ("shop", 2 * LONG_S), ("bank", LONG_S):
        peer = rig.peer_of(name)
        for _ in range(500):
            rig.scheduler.defer(peer, partial(step, peer, name, cost_s))
    await asyncio.sleep(2)
    assert sum(rig.done) == pytest.approx(rig.now() - began_s, rel=0.01)


async def test_a_team_that_was_heavy_long_ago_is_light_again():
    rig = Rig()
    shop, bank = rig.peer_of("shop"), rig.peer_of("bank")
    rig.request(bank, "bank", 1.0)
    await asyncio.sleep(20 * HALF_LIFE_S)
    for _ in range(3):
        rig.request(shop, "shop", LONG_S)
    rig.request(bank, "bank")
    await until(lambda: len(rig.done) == 5)
    assert rig.done[:3] == ["bank", "shop", "bank"]


async def test_a_generator_ends_before_later_requests_of_its_connection():
    def steps():
        for number in range(4):
            take_time(LONG_S)
            rig.done.append(number)
            yield
        raise ValueError("failed")

    rig = Rig()
    peer, fail = rig.peer_of("shop"), lambda error: rig.done.append(str(error))
    rig.scheduler.run(peer, partial(rig.scheduler.run_steps, peer, steps(), fail))
    rig.request(peer, "shop-later")
    rig.request(rig.peer_of("bank"), "bank")
    await until(lambda: len(rig.done) == 7)
    assert rig.done == [0, "bank", 1, 2, 3, "failed", "shop-later"]


async def test_a_long_coroutine_stops_pausing_so_that_it_ends_in_time():
    async def report():
        for _ in range(100):
            take_time(0.02)
            await asyncio.sleep(0)

    async def keep_active():
        while True:
            rig.request(bank, "bank")
            await asyncio.sleep(0.005)

    rig = Rig()
    bank, began_s, active = Peer(), rig.now(), asyncio.create_task(keep_active())
    await rig.scheduler.in_turns(report())
    active.cancel()
    assert 2 + PATIENCE_S / 2 < rig.now() - began_s < 2 + PATIENCE_S


async def test_two_teams_with_old_backlogs_take_turns():
    rig = Rig()
    peers = {name: rig.peer_of(name) for name in ("shop", "bank")}
    await asyncio.sleep(1)
    for name, peer in peers.items():
        for _ in range(10):
            rig.scheduler.run(peer, lambda it=name: (take_time(LONG_S), rig.done.append(it)))
    await until(lambda: len(rig.done) == 20)
    assert rig.done[:10].count("bank") == 5


async def test_concurrent_coroutines_take_turns_and_can_be_cancelled_meanwhile():
    async def report():
        try:
            while True:
                take_time(LONG_S)
                rig.done.append("step")
                await asyncio.sleep(0)
        finally:
            rig.done.append("end")

    async def handle():
        await rig.scheduler.in_turns(report())

    rig = Rig()
    tasks = [asyncio.create_task(handle()) for _ in range(20)]
    await until(lambda: len(rig.done) > 40)
    for _ in range(20):
        before = len(rig.done)
        await asyncio.sleep(0)
        assert len(rig.done) - before <= 2
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert rig.done.count("end") == 20
    assert all(task.cancelled() for task in tasks)
