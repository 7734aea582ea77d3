"""Tests for the client registry: membership, subscriptions, expiry and limits."""

from typing import NamedTuple

import pytest

from broker.consumers import client_registry as consumers
from broker.consumers.client_registry import ClientIdentity, ClientRegistry, latest
from dledger.errors import FlowControlError, InvalidParameterError

KIND = ("CONSUME_PASSIVELY", "CLUSTERING", "CONSUME_FROM_LAST_OFFSET")


class Subscribed(NamedTuple):
    topic: str
    version: int = 1
    expression: str = "*"
    expression_type: str = "TAG"


def registry(groups_max=100, members_max=100):
    return ClientRegistry(expiry_ms=120_000, groups_max=lambda: groups_max, members_max=members_max)


def identity(connection_id=1, client_id="c1"):
    return ClientIdentity(connection_id, client_id, f"127.0.0.1:{connection_id}", "JAVA", 477)


def join(clients, who, group="g", topics=("t",), now_ms=0, version=1):
    wanted = None if topics is None else [Subscribed(topic, version) for topic in topics]
    return clients.register_consumer(who, group, kind=KIND, subscriptions=wanted, now_ms=now_ms)


def test_only_the_first_registration_changes_the_membership():
    clients = registry()
    assert join(clients, identity(1, "c1"))
    assert not join(clients, identity(1, "c1"), version=2)
    assert join(clients, identity(2, "c2"))
    assert clients.client_ids("g") == ["c1", "c2"]
    assert clients.connection_ids("g") == [1, 2]


def test_subscriptions_follow_the_newest_version_and_vanish_when_unlisted():
    clients = registry()
    join(clients, identity(), topics=("t", "u"), version=5)
    assert not join(clients, identity(), topics=("t", "u"), version=4)
    assert clients.subscription("g", "t").version == 5
    assert not join(clients, identity(), topics=None)
    assert clients.groups_of_topic("u") == ["g"]
    assert join(clients, identity(), topics=("t",), version=6)
    assert clients.subscription("g", "u") is None
    assert clients.groups_of_topic("u") == []


def test_a_group_has_the_topics_of_all_its_members():
    clients = registry()
    join(clients, identity(1, "c1"), topics=("t",))
    join(clients, identity(2, "c2"), topics=("u",))
    assert not join(clients, identity(1, "c1"), topics=("t",))
    assert clients.shared_subscriptions() == [("g", "t"), ("g", "u")]
    clients.connection_lost(1)
    assert clients.shared_subscriptions() == [("g", "u")]


def test_a_group_broadcasts_only_if_all_its_members_do():
    clients, kind = registry(), (KIND[0], "BROADCASTING", KIND[2])
    join(clients, identity(1, "c1"))
    clients.register_consumer(
        identity(2, "c2"), "g", kind=kind, subscriptions=[Subscribed("t")], now_ms=1
    )
    assert clients.consumer_group("g").message_model == "CLUSTERING"
    assert clients.shared_subscriptions() == [("g", "t")]
    clients.connection_lost(1)
    assert clients.consumer_group("g").message_model == "BROADCASTING"


def test_a_member_that_has_left_leaves_no_trace():
    clients = registry()
    join(clients, identity(1, "c1"))
    other = ("CONSUME_ACTIVELY", "BROADCASTING", "CONSUME_FROM_FIRST_OFFSET")
    newer = [Subscribed("t", 2, "B")]
    clients.register_consumer(identity(2, "c2"), "g", kind=other, subscriptions=newer, now_ms=1)
    group = clients.consumer_group("g")
    assert [group.subscription_of(n, "t").expression for n in (1, 2, 3)] == ["*", "B", "B"]
    clients.unregister(2, "c2", consumer_group="g")
    assert group.subscriptions == {"t": Subscribed("t")}
    assert (group.consume_type, group.message_model, group.consume_from) == KIND


def test_closing_one_of_two_connections_of_a_client_keeps_the_client():
    clients = registry()
    join(clients, identity(1, "c1"))
    join(clients, identity(2, "c1"))
    assert clients.connection_lost(1) == ["g"]
    assert clients.client_ids("g") == ["c1"]
    assert clients.connection_lost(2) == ["g"]
    assert clients.consumer_group("g") is None
    assert clients.connection_lost(2) == []


def test_a_client_is_reached_over_its_newest_connection():
    """The older connection may be dead without having been closed."""
    clients = registry()
    for number, client_id in ((1, "c1"), (2, "c2"), (3, "c1")):
        clients.register_producer(identity(number, client_id), "p", 0)
        clients.register_producer(identity(number, client_id), "q", 0)
    assert latest(clients.producer_members("p")) == [identity(3, "c1"), identity(2, "c2")]
    assert clients.producer_connection_id("c1") == 3
    clients.unregister(3, "c1", producer_group="p")
    assert clients.producer_connection_id("c1") == 3
    clients.connection_lost(3)
    assert clients.producer_connection_id("c1") == 1
    clients.register_producer(identity(1, "renamed"), "p", 0)
    assert clients.producer_connection_id("c1") is None
    assert clients.producer_connection_id("renamed") == 1
    clients.connection_lost(1)
    clients.connection_lost(2)
    assert (clients._producing, clients._producer_of) == ({}, {})


def test_unregister_requires_a_matching_client_and_connection():
    clients = registry()
    join(clients, identity(1, "c1"))
    clients.register_producer(identity(1, "c1"), "p", 0)
    assert not clients.unregister(1, "other", consumer_group="g")
    assert not clients.unregister(2, "c1", consumer_group="g", producer_group="p")
    assert clients.producer_members("p") == [identity(1, "c1")]
    assert clients.unregister(1, "c1", consumer_group="g", producer_group="p")
    assert clients.producer_members("p") == []
    assert clients.statistics().member_count == 0


def test_members_expire_without_heartbeats():
    clients = registry()
    join(clients, identity(1, "c1"), now_ms=0)
    join(clients, identity(2, "c2"), now_ms=60_000)
    clients.register_producer(identity(3, "p1"), "p", 0)
    assert clients.expire(120_000) == []
    assert clients.expire(120_001) == ["g"]
    assert clients.client_ids("g") == ["c2"]
    assert clients.producer_members("p") == []
    statistics = clients.statistics()
    assert (statistics.consumer_group_count, statistics.member_count) == (1, 1)


def test_heartbeats_renew_the_membership():
    clients = registry()
    join(clients, identity(), now_ms=0)
    clients.register_producer(identity(), "p", 0)
    join(clients, identity(), now_ms=100_000)
    clients.register_producer(identity(), "p", 100_000)
    assert clients.expire(150_000) == []


def test_limits_reject_new_members_without_side_effects():
    clients = registry(groups_max=2, members_max=3)
    join(clients, identity(1), group="a")
    clients.register_producer(identity(1), "p", 0)
    with pytest.raises(FlowControlError, match="groups_max = 2"):
        join(clients, identity(1), group="b")
    join(clients, identity(2, "c2"), group="a")
    with pytest.raises(FlowControlError, match="members_max = 3"):
        join(clients, identity(3, "c3"), group="a")
    assert not join(clients, identity(2, "c2"), group="a")
    assert clients.statistics().member_count == 3


def test_too_many_topics_are_rejected(monkeypatch):
    monkeypatch.setattr(consumers, "TOPICS_PER_GROUP_MAX", 2)
    clients = registry()
    with pytest.raises(InvalidParameterError, match="more than 2 topics"):
        join(clients, identity(), topics=("a", "b", "c"))
    assert clients.consumer_group("g") is None


def test_a_new_client_id_on_a_connection_changes_the_membership():
    clients = registry()
    join(clients, identity(1, "c1"))
    assert join(clients, identity(1, "renamed"))
    assert clients.client_ids("g") == ["renamed"]


@pytest.mark.parametrize("limit", ["groups_max", "members_max"])
def test_one_connection_leaves_room_for_others(limit):
    clients = registry(**{limit: 10})
    for number in range(8):
        clients.register_producer(identity(), f"p{number}", 0)
    with pytest.raises(FlowControlError, match=f"{limit} = 10 is reached: client c1 is in 8"):
        join(clients, identity())
    clients.register_producer(identity(), "p0", 1)
    assert join(clients, identity(2, "c2"))
