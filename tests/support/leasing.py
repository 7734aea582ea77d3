"""A simulated cluster with jobs for simple and lite consumers."""

import asyncio
import functools
import itertools

import pytest

from dledger import (
    AsyncAdmin,
    AsyncLiteConsumer,
    AsyncProducer,
    AsyncSimpleConsumer,
    ConsumeFrom,
    GroupConfig,
    Message,
    SimpleConsumerConfig,
)
from jepsen_tests.sim.application.cluster import NAMESERVER_ADDRESS, SimulatedCluster
from jepsen_tests.sim.application.operator import Operator
from jepsen_tests.sim.application.payloads import body_of, id_of
from jepsen_tests.sim.application.scenario import Cluster, Scenario, Topic
from jepsen_tests.sim.scenario import Settings, run_isolated

LEASE_S = 3.0


class Rig:
    """Topic t and consumer group g. A job's lite topic is the first letter of its name."""

    def __init__(self, cluster, kind):
        self.cluster, self.kind, self.now = cluster, kind, cluster.loop.time
        self.place = {"nameserver": NAMESERVER_ADDRESS, "clock": cluster.clock}
        self.began, self.began_s, self.done = [], [], []
        self._ids = itertools.count()

    async def send(self, names):
        async with AsyncProducer("p", **self.place) as producer:
            for name in names.split():
                message = Message("t", body_of(name))
                is_lite = self.kind == "lite"
                await producer.send(message.with_lite_topic(name[0]) if is_lite else message)

    def consumer(self, hooks=(), manual_ack=False, **settings):
        session = self.cluster.session(f"c{next(self._ids)}")
        config = SimpleConsumerConfig(session=session, lease_s=LEASE_S, **settings)
        options = {"config": config, "hooks": hooks, "manual_ack": manual_ack, **self.place}
        if self.kind == "lite":
            return AsyncLiteConsumer("g", "t", lite_topics="*", **options)
        return AsyncSimpleConsumer("g", subscriptions={"t": "*"}, **options)

    def start(self, work, concurrency=4, **settings):
        """Run `work(consumer, message)` in a new process. `consumer.crash()` restarts it."""
        process, consumer = self.cluster.process("consumer-0"), self.consumer(**settings)

        async def crash():
            process.kill()
            self.cluster.network.process_died(process)
            self.cluster.network.after(0.3, lambda: self.start(work, concurrency, **settings))
            await asyncio.Future()

        async def handle(message):
            self.began.append(name := id_of(message.body))
            self.began_s.append(self.now())
            await work(consumer, message)
            self.done.append(name)

        async def main():
            await consumer.start()
            await consumer.run(handle, concurrency=concurrency)

        consumer.crash = crash
        process.spawn(main())
        return consumer

    async def rest(self, wait_s=2 * LEASE_S):
        """Return the next jobs of the group, with their numbers of earlier deliveries."""
        async with self.consumer() as consumer:
            found = await consumer.receive(wait_s=wait_s)
        return {id_of(each.body): each.reconsume_times for each in found}

    async def replay(self):
        async with AsyncAdmin(**self.place) as admin:
            await admin.reset_offsets("g", "t", ConsumeFrom.EARLIEST)

    async def read(self, topic):
        async with AsyncSimpleConsumer("r", subscriptions={topic: "*"}, **self.place) as reader:
            return [each async for each in reader.messages(idle_timeout_s=2 * LEASE_S)]


@pytest.fixture(params=["plain", "lite"])
def simulated(request):
    """Return a decorator that runs a coroutine function with a `Rig` that has some jobs."""

    def run(jobs, test, *, replicas=1, retries=2):
        topics = Topic(name="t", kind=request.param), Topic(name="out")
        scenario = Scenario(
            seed=1,
            seconds=0,
            cluster=Cluster(replicas=replicas),
            topics=topics,
            groups=(),
            steps=(),
        )

        async def prepare_and_test(rig):
            await rig.cluster.start(["broker-a"])
            await Operator(rig.cluster, None, {}, None).set_up()
            async with AsyncAdmin(**rig.place) as admin:
                await admin.create_group(GroupConfig(name="g", retry_max=retries))
            await rig.send(jobs)
            await test(rig)

        async def main(loop, _result):
            cluster = SimulatedCluster(loop, scenario, Settings())
            with cluster.opened():
                rig = Rig(cluster, request.param)
                await cluster.process("operator").spawn(prepare_and_test(rig))
            assert loop.problems == []

        assert run_isolated(1, Settings(), main).violations == []

    return lambda jobs, **options: functools.partial(run, jobs, **options)


only_plain = pytest.mark.parametrize("simulated", ["plain"], indirect=True)
only_lite = pytest.mark.parametrize("simulated", ["lite"], indirect=True)
