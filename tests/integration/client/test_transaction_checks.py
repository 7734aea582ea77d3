"""Any running producer of a group answers the checks of the group's open transactions."""

import pytest

from dledger import Message, ProducerConfig, SimpleConsumer, TransactionProducer, TransactionState
from dledger.client.config import SessionConfig
from dledger.testing import LocalCluster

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
