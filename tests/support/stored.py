"""Reading of everything that a cluster has stored in a topic."""

from dledger import PullConsumer


def messages_in(cluster, topic):
    """Return a topic's messages, queue after queue."""
    found = []
    with PullConsumer("stored", nameserver=cluster.nameserver) as consumer:
        for queue in consumer.queues(topic):
            end = consumer.offset_max(queue)
            consumer.seek(queue, consumer.offset_min(queue))
            while consumer.position(queue) < end:
                found += consumer.pull(queue, count_max=1000, timeout_s=1)
    return found


def bodies_in(cluster, topic):
    """Return the bodies of a topic's messages, queue after queue."""
    return [message.body for message in messages_in(cluster, topic)]
