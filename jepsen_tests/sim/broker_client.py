"""Production clients for the broker layer, each on its own simulated machine."""

from __future__ import annotations

from random import Random

from dledger.client.config import ProducerConfig, PullConsumerConfig, SessionConfig
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.message import UniqueKeyGenerator
from dledger.model import MessageQueue
from jepsen_tests.sim.loop import HostClock, Process
from jepsen_tests.sim.world import World

TOPIC = "sim"
BROKER_NAME = "broker-a"
QUEUES = 2
PORT, RAFT_PORT, NAMESERVER_PORT = 10_911, 10_912, 9_876
NAMESERVER = "10.0.1.1"
LEADER_POLL_S = 0.2  # otherwise leader discovery would be half of all requests


class Client:
    """A client machine that runs a producer and a consumer in one process."""

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        name = f"c{number}"
        world.network.add_machine(name, f"10.0.2.{number + 1}")
        self.process = Process(world.loop, name, name)
        self.clock = HostClock(world.loop)
        self.random = Random(f"client/{world.plan.seed}/{number}")
        self.nameserver = f"{NAMESERVER}:{NAMESERVER_PORT}"
        self.session = self.session_named("0")
        self.producer_config = producer_config(self.session, retries=world.plan.retries)
        self.unique_keys = UniqueKeyGenerator(
            self.clock, pid=number, ip="10.0.2.1", random_bytes=self.random.randbytes
        )
        self.producer = AsyncProducer(
            "sim-producers",
            nameserver=self.nameserver,
            config=self.producer_config,
            clock=self.clock,
            unique_keys=self.unique_keys,
        )
        self.consumer = AsyncPullConsumer(
            "sim-consumers",
            nameserver=self.nameserver,
            config=PullConsumerConfig(session=self.session),
            clock=self.clock,
        )

    def session_named(self, name: str) -> SessionConfig:
        """Return a session configuration with a deterministic client ID."""
        client_id = f"{self.process.name}@1#{name}"
        return SessionConfig(
            client_id=client_id, heartbeat_s=5.0, route_poll_s=5.0, leader_poll_s=LEADER_POLL_S
        )

    async def start(self) -> None:
        """Start the producer and the consumer."""
        await self.producer.start()
        await self.consumer.start()


def producer_config(session: SessionConfig, *, retries: bool) -> ProducerConfig:
    """Return the configuration of the simulated producers."""
    return ProducerConfig(
        send_timeout_s=4.0,
        attempt_timeout_s=2.0,
        retry_unknown=retries,
        default_topic_queue_count=QUEUES,
        session=session,
    )


class Clients:
    """The clients of a run and the state that their workloads share."""

    client_class: type[Client] = Client

    def __init__(self, world: World) -> None:
        self.world = world
        self.clients = [self.client_class(world, number) for number in range(world.plan.clients)]
        self.queues = [MessageQueue(TOPIC, BROKER_NAME, number) for number in range(QUEUES)]
        self.paused_until = 0.0  # the consumer group is paused until this time
        self._next_process = 0

    def process(self) -> int:
        """Allocate a process ID for the history."""
        self._next_process += 1
        return self._next_process

    def topics(self) -> list[str]:
        """Return the topics of the run."""
        return [TOPIC]
