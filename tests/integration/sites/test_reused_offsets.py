"""Requests from before a forced switch, whose offsets now belong to other messages."""

import asyncio

import pytest

from dledger import Message, SimpleConsumer, TransactionProducer, TransactionState
from dledger.codes import RequestCode, ResponseCode
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import (
    bring_back,
    cut_off_west,
    lose_east,
    numbers,
    read,
    send,
)
from tests.support.brokers import TestClient


@pytest.fixture(scope="module")
def cluster():
    """A broker group whose topic t has kept 0 and 1, has lost 2 to 4, and has got 10 to 14."""
    settings = {"young_queue_bytes": 0}
    with LocalCluster(replicas=1, sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, range(2))
        cut_off_west(cluster)
        send(cluster, range(2, 5))
        lose_east(cluster)
        send(cluster, range(10, 15))
        bring_back(cluster)
        yield cluster


def test_a_popping_group_whose_start_may_be_lost_skips_no_new_message(cluster):
    options = {"subscriptions": {"t": "*"}, "consume_from": "latest"}
    with SimpleConsumer("pops", nameserver=cluster.nameserver, **options) as consumer:
        assert numbers(consumer.receive(10, wait_s=5)) == [10, 11, 12, 13, 14]
