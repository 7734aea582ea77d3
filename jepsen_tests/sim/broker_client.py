"""The clients of the broker layer: real ones, one machine each."""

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
LEADER_POLL_S = 0.2  # searches for a leader would be half of all requests otherwise


class Client:
    """One client machine: a producer and a consumer in one process."""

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
        """Returns the settings of a session that the seed names."""
        client_id = f"{self.process.name}@1#{name}"
        return SessionConfig(
            client_id=client_id, heartbeat_s=5.0, route_poll_s=5.0, leader_poll_s=LEADER_POLL_S
        )

    async def start(self) -> None:
        """Starts both."""
        await self.producer.start()
        await self.consumer.start()


def producer_config(session: SessionConfig, *, retries: bool) -> ProducerConfig:
    """Returns the producers' settings."""
    return ProducerConfig(
        send_timeout_s=4.0,
        attempt_timeout_s=2.0,
        retry_unknown=retries,
        default_topic_queue_count=QUEUES,
        session=session,
    )


class Clients:
    """All clients of a run, as what they do together sees them."""

    client_class: type[Client] = Client

    def __init__(self, world: World) -> None:
        self.world = world
        self.clients = [self.client_class(world, number) for number in range(world.plan.clients)]
        self.queues = [MessageQueue(TOPIC, BROKER_NAME, number) for number in range(QUEUES)]
        self.away_until = 0.0  # so long the group of consumers pauses
        self._next_process = 0

    def process(self) -> int:
        """Returns a new process number of the history."""
        self._next_process += 1
        return self._next_process

    def topics(self) -> list[str]:
        """Returns the topics of the run."""
        return [TOPIC]
