"""In-process brokers with real sockets and directories, for integration tests."""

import asyncio
import contextlib

from broker.config import BrokerConfig
from broker.replicated.feature_levels import NEWEST
from broker.server import Broker
from dledger.codes import EXT_MAY_WIDEN, RequestCode
from dledger.config import build_config
from dledger.errors import ReplicationError
from dledger.message import encode_properties
from dledger.remoting.bodies.clients import (
    ConsumerData,
    HeartbeatData,
    SubscriptionData,
    encode_heartbeat,
)
from dledger.remoting.client import RemotingClient
from dledger.remoting.headers import (
    CreateTopicHeader,
    PullMessageHeader,
    SendMessageHeaderV2,
    to_ext,
)
from tests.support.ports import free_ports
from tests.support.waiting import until

eventually = until  # alias for programs that use the helpers of released versions

FAST_RAFT = {
    "heartbeat_ms": 20,
    "election_timeout_min_ms": 100,
    "election_timeout_max_ms": 200,
    "check_quorum_ms": 300,
}


# Longer timeouts, so that replicas sharing an event loop keep a stable leader.
GROUP_RAFT = {
    "heartbeat_ms": 40,
    "election_timeout_min_ms": 200,
    "election_timeout_max_ms": 400,
    "check_quorum_ms": 600,
}


class InspectableBroker(Broker):
    """Broker that applies all acknowledged entries before a test reads its state."""

    @property
    def raft(self):
        super().raft.apply_deferred()
        return super().raft

    @property
    def store(self):
        super().raft.apply_deferred()
        return super().store


def config_for(directory, replica_id, replicas, *, timing=None, **changes):
    values = {
        # If a forwarded request times out on a busy leader, its outcome is unknown.
        "timing": {"forward_timeout_s": 60.0, **(timing or {})},
        "replica_id": replica_id,
        "replicas": replicas,
        "data_directory": str(directory / replica_id),
        "raft": FAST_RAFT,
        "store": {"segment_bytes": 8 * 1024 * 1024, "disk_free_min_bytes": 1},
        **changes,
    }
    return build_config(BrokerConfig, values)


def replica_entries(count):
    ports = free_ports(2 * count)
    return [
        {
            "id": f"broker-a-{number}",
            "address": f"127.0.0.1:{ports[2 * number]}",
            "raft_address": f"127.0.0.1:{ports[2 * number + 1]}",
        }
        for number in range(count)
    ]


@contextlib.asynccontextmanager
async def single_broker(directory, ready_topic="TBW102", *, clock=None, **changes):
    """Yield a serving single-replica broker and a client connected to it."""
    (entry,) = replica_entries(1)
    broker = InspectableBroker(config_for(directory, entry["id"], [entry], **changes), clock=clock)
    await broker.start()
    pushed = []
    client = TestClient(entry["address"], pushed)
    try:
        await until(lambda: broker.raft.is_serving, "the broker serves")
        await until(lambda: broker.store.topic(ready_topic), "system topics exist")
        await until(lambda: broker.store.level == NEWEST, "the level is raised")
        yield broker, client
        assert broker.failure is None
    finally:
        await client.close()
        await broker.stop()


@contextlib.asynccontextmanager
async def broker_group(directory, count=3, *, clock=None, **changes):
    """Start the replicas of one broker group and yield them by id."""
    entries = replica_entries(count)
    brokers = {}
    for entry in entries:
        config = config_for(directory, entry["id"], entries, **{"raft": GROUP_RAFT, **changes})
        broker = InspectableBroker(config, clock=clock)
        await broker.start()
        brokers[entry["id"]] = broker
    try:
        yield brokers
    finally:
        await asyncio.gather(*(broker.stop() for broker in brokers.values()))


async def serving_leader(brokers):
    """Wait until exactly one replica is serving, and return it."""

    def leader():
        serving = [b for b in brokers.values() if b.raft.is_serving]
        return serving[0] if len(serving) == 1 else None

    return await until(leader, "a leader serves")


async def ready_leader(brokers, level=NEWEST):
    """Wait until the leader of a new broker group has raised the feature level."""

    async def leader():
        found = await serving_leader(brokers)
        return found if found.store.level == level else None

    return await until(leader, "the level is raised")


async def make_leader(brokers, replica_id):
    """Transfer leadership to a replica, retrying if the transfer times out."""

    async def leads():
        leader = await serving_leader(brokers)
        if leader is not brokers[replica_id]:
            with contextlib.suppress(ReplicationError):
                await leader.raft.transfer_leadership(replica_id)
        return brokers[replica_id].raft.is_serving

    await until(leads, f"{replica_id} leads")
    return brokers[replica_id]


class TestClient:
    """Client that sends raw remoting requests to one address."""

    __test__ = False

    def __init__(self, address, pushed=None):
        self.address = address
        self.pushed = [] if pushed is None else pushed
        self.remoting = RemotingClient(on_request=self._on_request)

    def _on_request(self, _connection, command):
        self.pushed.append((command.code, dict(command.ext)))

    async def close(self):
        await self.remoting.close()

    async def call(self, code, ext=None, body=b"", timeout_s=60.0):
        return await self.remoting.request(self.address, code, ext, body, timeout_s)

    async def send(
        self,
        topic,
        body,
        *,
        queue_id=0,
        code=RequestCode.SEND_MESSAGE_V2,
        properties=None,
        ext=None,
        **fields,
    ):
        header = SendMessageHeaderV2(
            producer_group="p",
            topic=topic,
            queue_id=queue_id,
            born_timestamp_ms=1_700_000_000_000,
            properties=encode_properties(properties or {}).decode(),
            **fields,
        )
        return await self.call(code, {**to_ext(header), **(ext or {})}, body)

    async def pull(
        self, topic, offset=0, *, queue_id=0, group="g", expression="*", wait_ms=0, ext=None, **more
    ):
        fields = {
            "consumer_group": group,
            "topic": topic,
            "queue_id": queue_id,
            "queue_offset": offset,
            "message_count_max": 32,
            "sys_flag": 4 | (2 if wait_ms else 0),
            "suspend_timeout_ms": wait_ms,
            "subscription": expression,
            **more,
        }
        header = PullMessageHeader(**fields)
        return await self.call(RequestCode.PULL_MESSAGE, {**to_ext(header), **(ext or {})})

    async def create_topic(self, topic, queues=4, permission=6, **fields):
        header = CreateTopicHeader(
            topic=topic,
            read_queue_count=queues,
            write_queue_count=queues,
            permission=permission,
            **fields,
        )
        answer = await self.call(RequestCode.UPDATE_AND_CREATE_TOPIC, header)
        assert answer.code == 0, answer.remark

    async def heartbeat(
        self, client_id, group, topics, *, version=1, producers=(), expression_type="TAG", **kind
    ):
        subscriptions = [
            SubscriptionData(
                topic=topic,
                expression=expression,
                version=version,
                expression_type=expression_type,
            )
            for topic, expression in topics.items()
        ]
        body = encode_heartbeat(
            HeartbeatData(
                client_id=client_id,
                producers=list(producers),
                consumers=[ConsumerData(group=group, subscriptions=subscriptions, **kind)],
            )
        )
        answer = await self.call(RequestCode.HEART_BEAT, {EXT_MAY_WIDEN: "1"}, body)
        assert answer.code == 0, answer.remark
        return answer
