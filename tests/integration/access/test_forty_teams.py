"""Forty teams share a cluster. One exhausts a resource; the others go on, and `doctor` names it."""

import asyncio
import contextlib
import json
import random
from dataclasses import dataclass

import pytest

from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncSimpleConsumer,
    DLedgerError,
    GroupConfig,
    Message,
)
from dledger.access.credentials import make_secret
from dledger.client.admin.users import UserRule
from dledger.teams import Quota
from tests.support.commands import run_command
from tests.support.sending_ways import ALERT, fail_at_first_refusal
from tests.support.users import cluster_with_users

SHARED_MAX = 5000  # ids, and delayed messages
QUOTAS = {
    **dict.fromkeys(Quota, 10**6),
    Quota.DELAYED_MESSAGES: 100,
    Quota.DEDUP_IDS: 100,
    Quota.TOPICS: 10,
    Quota.GROUPS: 10,
}
ATTEMPTS_MAX = 200
MIB = 1 << 20
DISK_BYTES = 48 * MIB
SETTINGS = {
    "limits": {"dedup_ids_max": SHARED_MAX},
    "timers": {"pending_max": SHARED_MAX},
    "store": {"segment_bytes": MIB, "disk_free_min_bytes": MIB, "retention_free_bytes": 16 * MIB},
}


@dataclass
class Tenant:
    """A team's clients. Its consumer group has the name of its topic."""

    name: str
    admin: AsyncAdmin
    producer: AsyncProducer
    consumer: AsyncSimpleConsumer

    @property
    def topic(self):
        return f"{self.name}-orders"

    def message(self, size_bytes=10):
        return Message(self.topic, random.randbytes(size_bytes))

    async def work(self):
        """Send a plain, a deduplicated and a delayed message, and consume them."""
        messages = self.message(), self.message().with_dedup_id(make_secret()), self.message()
        await asyncio.gather(*map(self.producer.send, messages[:2]))
        await self.producer.send(messages[2], delay=0.2)
        owed = {message.body for message in messages}
        while owed:
            received = await self.consumer.receive()
            assert received
            await self.consumer.ack_all(received)
            owed -= {message.body for message in received}

    async def send_bytes(self, _number):
        await self.producer.send(self.message(300_000))

    async def send_delayed(self, _number):
        sends = [self.producer.send(self.message(), delay=3600) for _ in range(100)]
        for outcome in await asyncio.gather(*sends, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    async def send_ids(self, number):
        ids = (f"{number}/{each}" for each in range(100))
        await self.producer.send_batch([self.message().with_dedup_id(each) for each in ids])

    async def create_topic(self, number):
        await self.admin.create_topic(f"{self.name}-{number}", wait_visible=False)

    async def create_group(self, number):
        await self.admin.create_group(GroupConfig(name=f"{self.name}-{number}"))

    async def exhaust(self, step):
        for number in range(ATTEMPTS_MAX):
            await step(self, number)


# How the culprit's quotas differ from `QUOTAS`, what it repeats, its error, and the finding.
ROUNDS = (
    ({Quota.SEND_BYTES: None}, Tenant.send_bytes, "QUOTA", "quota of stored bytes"),
    ({}, Tenant.send_delayed, "QUOTA", "quota of delayed messages"),
    ({}, Tenant.send_ids, "QUOTA", "quota of deduplication ids"),
    ({}, Tenant.create_topic, "QUOTA", "quota of topics"),
    ({}, Tenant.create_group, "QUOTA", "quota of consumer groups"),
    ({Quota.SEND_BYTES: 1000}, Tenant.send_bytes, "QUOTA", "quota of bytes sent"),
    (dict.fromkeys(Quota), Tenant.send_ids, "fair share", "deduplication ids"),
    (dict.fromkeys(Quota), Tenant.send_delayed, "fair share", "delayed messages"),
    (dict.fromkeys(Quota), Tenant.send_bytes, "disk", "disk"),
)


def free_bytes(path):
    """Return the free space of a small disk that only the log fills."""
    used_bytes = 0
    for segment in (path if path.name == "log" else path / "log").glob("*"):
        with contextlib.suppress(FileNotFoundError):
            used_bytes += segment.stat().st_size
    return max(0, DISK_BYTES - used_bytes)


@pytest.fixture
def rights(tmp_path, monkeypatch):
    # A `LocalCluster` has its own copy of the servers' modules.
    target = "dledger.testing.server_loader.store.filesystem.OsFileSystem.free_bytes"
    monkeypatch.setattr(target, lambda _, path: free_bytes(path))
    with cluster_with_users(tmp_path, replicas=1, **SETTINGS) as rights:
        monkeypatch.setenv("DLEDGER_ACCESS_KEY", rights.own["access_key"])
        monkeypatch.setenv("DLEDGER_SECRET_KEY", rights.own["secret_key"])
        yield rights


async def enroll(stack, root, nameserver, name):
    user = {"nameserver": nameserver, "access_key": name, "secret_key": make_secret()}
    rules = [UserRule(resource=f"{kind}:{name}-*", actions=("All",)) for kind in ("Topic", "Group")]
    await root.teams().set(name, prefixes=[f"{name}-"], **QUOTAS)
    await root.users().create(name, user["secret_key"])
    await root.users().grant(name, rules)
    enter, topic = stack.enter_async_context, f"{name}-orders"
    admin, producer = await enter(AsyncAdmin(**user)), await enter(AsyncProducer(name, **user))
    fail_at_first_refusal(producer)
    await admin.create_topic(topic, queue_count=1, keep_until_consumed=True)
    consumer = AsyncSimpleConsumer(topic, subscriptions={topic: "*"}, config=ALERT, **user)
    return Tenant(name, admin, producer, await enter(consumer))


def first_finding(nameserver):
    done = run_command("doctor", "--json", code=None, nameserver=nameserver)
    return json.loads(done.stdout)["findings"][0]


async def test_one_of_forty_teams_exhausts_each_resource_in_turn(rights):
    async with AsyncAdmin(**rights.own) as root, contextlib.AsyncExitStack() as stack:
        culprit, *others = [
            await enroll(stack, root, rights.nameserver, f"team{each}") for each in range(40)
        ]

        async def check_isolation_and_blame(text):
            found = await asyncio.to_thread(first_finding, rights.nameserver)
            names = found.get("topic", ""), found.get("group", "")
            assert any(f"{culprit.name}-" in name for name in names), found
            assert text in found["text"]
            for start in range(0, len(others), 10):
                await asyncio.gather(*map(Tenant.work, others[start : start + 10]))

        await root.teams().set(culprit.name, delivery_bytes_per_second=1)
        await culprit.send_bytes(0)
        await culprit.consumer.ack_all(await culprit.consumer.receive())
        await check_isolation_and_blame("quota of bytes delivered")

        for changes, step, error, finding in ROUNDS:
            await root.teams().set(culprit.name, **{**QUOTAS, **changes})
            with pytest.raises(DLedgerError, match=error):
                await culprit.exhaust(step)
            await check_isolation_and_blame(finding)
            for number in range(QUOTAS[Quota.TOPICS]):
                await culprit.admin.delete_topic(f"{culprit.name}-{number}")
                await culprit.admin.delete_group(f"{culprit.name}-{number}")
            await culprit.admin.delete_topic(culprit.topic)
            await culprit.admin.create_topic(culprit.topic, queue_count=1, keep_until_consumed=True)
