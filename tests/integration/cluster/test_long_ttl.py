"""A time to live ends on time even if it is longer than the cluster's retention."""

import os

from dledger import Admin, Message, Producer, PullConsumer
from dledger.testing import LocalCluster

DAY_S = 86_400


def test_a_ttl_longer_than_the_retention_ends_after_a_restart():
    with LocalCluster(replicas=1) as cluster, Admin(nameserver=cluster.nameserver) as admin:

        def after(days):
            with Producer("p", nameserver=cluster.nameserver) as producer:
                for _ in range(days):
                    producer.send(Message("other", os.urandom(2000)))
                    cluster.advance(days=1)
            with PullConsumer("shop", nameserver=cluster.nameserver) as consumer:
                [queue] = consumer.queues("offers")
                consumer.seek(queue, 0)
                return [message.body for message in consumer.pull(queue, timeout_s=0)]

        cluster.create_topic("offers", queue_count=1)
        admin.retention().set("offers", keep_until_consumed=True, ttl_s=7 * DAY_S)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("offers", b"valid for a week"))
        assert after(days=6) == [b"valid for a week"]
        cluster.restart(*cluster.replicas())
        cluster.wait_until_serving()
        assert after(days=3) == []
