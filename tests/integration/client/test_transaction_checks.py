"""Any running producer of a group answers the checks of the group's open transactions."""

import threading

import pytest

from broker.replicated.transaction_table import GIVEN_UP_TOPIC
from dledger import (
    Admin,
    AsyncTransactionProducer,
    Message,
    ProducerConfig,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.client.config import SessionConfig
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until

FAST_CHECKS = {"transactions": {"immunity_s": 0.1, "check_interval_s": 0.1, "check_max": 10_000}}


@pytest.mark.parametrize("activity", ["idle", "sends elsewhere", "failover"])
def test_a_producer_that_never_sent_to_a_broker_group_answers_its_checks(activity):
    def producer(state):
        config = ProducerConfig(session=SessionConfig(route_poll_s=0.2))
        return TransactionProducer("shop", checker=lambda _: state, config=config, **place)

    replicas = 3 if activity == "failover" else 1
    with LocalCluster(replicas=replicas, groups=2, settings=FAST_CHECKS) as cluster:
        place = {"nameserver": cluster.nameserver}
        cluster.create_topic("orders", queue_count=1, groups=["broker-a"])
        cluster.create_topic("other", queue_count=1, groups=["broker-b"])
        with (
            producer(TransactionState.COMMIT) as survivor,
            SimpleConsumer("billing", subscriptions={"orders": "*"}, **place) as consumer,
        ):
            if activity == "sends elsewhere":
                survivor.producer.send(Message("other", b""))
            elif activity == "failover":
                cluster.kill_leader("broker-a")
            with producer(TransactionState.UNKNOWN) as crashed:
                crashed.prepare(Message("orders", b"paid"))
            assert [message.body for message in consumer.receive(wait_s=25)] == [b"paid"]


def test_the_checks_of_a_transaction_rotate_among_the_members():
    """A second transaction must not make every check of the first go to the same member."""

    def member(name):
        def checker(message):
            asked.add((name, message.body))
            return TransactionState.UNKNOWN

        return TransactionProducer("shop", checker=checker, nameserver=cluster.nameserver)

    asked = set()
    with LocalCluster(replicas=1, settings=FAST_CHECKS) as cluster:
        cluster.create_topic("orders", queue_count=1)
        with member("one") as one, member("two"):
            for body in (b"a", b"b"):
                one.prepare(Message("orders", body))
            wait_until(lambda: len(asked) == 4)


def test_transactions_whose_checks_are_all_answered_with_unknown_are_abandoned():
    settings = {"transactions": FAST_CHECKS["transactions"] | {"check_max": 3}}
    with LocalCluster(replicas=1, settings=settings) as cluster:
        place = {"nameserver": cluster.nameserver}
        cluster.create_topic("orders", queue_count=1)
        with (
            TransactionProducer(
                "shop", checker=lambda _: TransactionState.UNKNOWN, **place
            ) as shop,
            Admin(**place) as admin,
        ):
            for _ in range(5):
                shop.prepare(Message("orders", b""))
            wait_until(lambda: GIVEN_UP_TOPIC in admin.topics())
            wait_until(lambda: admin.bounds(GIVEN_UP_TOPIC)[0].offset_max == 5)


@pytest.mark.parametrize("blocked_count", [1, 16])
def test_a_blocked_checker_runs_once_and_uses_up_no_checks(blocked_count, monkeypatch):
    def checker(message):
        if message.body == b"blocked":
            calls.append(message.message_id)
            assert unblocked.wait(60)
        return TransactionState.COMMIT

    def counted(self, connection, command):
        requests.append(command)
        on_request(self, connection, command)

    calls, requests, unblocked = [], [], threading.Event()
    on_request = AsyncTransactionProducer._on_check_request
    monkeypatch.setattr(AsyncTransactionProducer, "_on_check_request", counted)
    settings = {"transactions": {"immunity_s": 0.1, "check_interval_s": 0.3, "check_max": 4}}
    with LocalCluster(replicas=1, settings=settings) as cluster:
        place = {"nameserver": cluster.nameserver}
        cluster.create_topic("orders", queue_count=1)
        with TransactionProducer("shop", checker=checker, **place) as shop, Admin(**place) as admin:
            for body in [b"blocked"] * blocked_count + [b"last"]:
                shop.prepare(Message("orders", body))
            wait_until(lambda: len(requests) > 8 * (blocked_count + 1))
            assert len(calls) == len(set(calls)) > 0
            unblocked.set()
            wait_until(lambda: admin.bounds("orders")[0].offset_max == blocked_count + 1)
