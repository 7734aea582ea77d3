"""Tests that an admin change is visible on every replica when the call returns."""

import contextlib

import pytest

from dledger import AsyncAdmin, GroupConfig
from dledger.access.credentials import Credentials, make_secret
from dledger.client.admin.users import UserRule
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import NotAdmittedError
from dledger.remoting.client import RemotingClient
from tests.support.users import cluster_with_users

ALL, NONE = [True] * 3, [False] * 3


@pytest.fixture(scope="module")
def rights(tmp_path_factory):
    patient = {"check_quorum_ms": 30_000}  # tolerate a follower with a stalled disk
    with cluster_with_users(tmp_path_factory.mktemp("changes"), raft=patient) as found:
        yield found


@contextlib.asynccontextmanager
async def asking(rights, access_key, secret_key, **_):
    """Yield a function that checks, per replica, that a successful response contains a text."""
    user = Credentials(access_key=access_key, secret_key=secret_key)
    client = RemotingClient(credentials=lambda: user)

    async def one(replica, code, text):
        try:
            answer = await client.request(rights.cluster.address(replica), code, timeout_s=60)
        except NotAdmittedError:
            return False
        return answer.code == ResponseCode.SUCCESS and text in bytes(answer.body)

    async def ask(code, text=b""):
        return [await one(replica, code, text) for replica in rights.cluster.replicas()]

    try:
        yield ask
    finally:
        await client.close()


async def test_user_and_permission_changes_are_visible_on_all_replicas(rights):
    secret = make_secret()
    async with AsyncAdmin(**rights.own) as admin, asking(rights, "watcher", secret) as ask:
        users = admin.users()
        await users.create("watcher", secret)
        assert await ask(Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER) == ALL
        await users.grant("watcher", [UserRule(resource="Cluster:*", actions=["Get"])])
        assert await ask(Code.GET_BROKER_CONFIG) == ALL
        await users.revoke("watcher")
        assert await ask(Code.GET_BROKER_CONFIG) == NONE
        await users.delete("watcher")
        assert await ask(Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER) == NONE


async def test_topic_changes_are_visible_on_all_replicas(rights):
    async with AsyncAdmin(**rights.own) as admin, asking(rights, **rights.own) as ask:
        await admin.create_topic("orders")
        assert await ask(Code.GET_ALL_TOPIC_CONFIG, b"orders") == ALL
        await admin.delete_topic("orders")
        assert await ask(Code.GET_ALL_TOPIC_CONFIG, b"orders") == NONE


async def test_consumer_group_changes_are_visible_on_all_replicas(rights):
    async with AsyncAdmin(**rights.own) as admin, asking(rights, **rights.own) as ask:
        await admin.create_group(GroupConfig(name="billing"))
        assert await ask(Code.GET_ALL_SUBSCRIPTION_GROUP_CONFIG, b"billing") == ALL
        await admin.delete_group("billing")
        assert await ask(Code.GET_ALL_SUBSCRIPTION_GROUP_CONFIG, b"billing") == NONE
