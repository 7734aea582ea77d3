"""Messages that a waiting consumer's filter rejects do not fill a limited backlog."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from dledger import Admin, Message, Producer, PushConsumer, PushConsumerConfig, SimpleConsumer
from dledger.testing import LocalCluster

LONG_POLL_S = 20  # longer than a producer retries a refused send
RECEIVE = {
    PushConsumer: lambda consumer: [consumer.poll(LONG_POLL_S)],
    SimpleConsumer: lambda consumer: consumer.receive(1, wait_s=LONG_POLL_S),
}


@pytest.mark.parametrize("consumer_class", RECEIVE)
def test_filtered_messages_leave_the_backlog_during_a_long_poll(consumer_class):
    with (
        LocalCluster(replicas=1) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        Producer("p", nameserver=cluster.nameserver) as producer,
        ThreadPoolExecutor(1) as pool,
    ):
        cluster.create_topic("events", queue_count=1)
        admin.retention().set("events", backlog_messages_max=3)
        options = {"nameserver": cluster.nameserver, "consume_from": "earliest"}
        if consumer_class is PushConsumer:
            options["config"] = PushConsumerConfig(commit_interval_s=0.05)
        with consumer_class("rare", subscriptions={"events": "red"}, **options) as consumer:
            receiving = pool.submit(RECEIVE[consumer_class], consumer)
            for _ in range(9):
                producer.send(Message("events", b"common", tags="blue"))
            producer.send(Message("events", b"rare", tags="red"))
            assert [message.body for message in receiving.result()] == [b"rare"]
