"""Receive messages and acknowledge or release each one. Unacked messages are redelivered."""

from dledger import Admin, Message, Producer, SimpleConsumer

TOPIC = "example-jobs"


def main() -> None:
    with Admin() as admin:
        first = min(admin.cluster().brokers)  # one queue in all, so in one broker group
        admin.create_topic(TOPIC, queue_count=1, broker_names=[first])
    with Producer("example") as producer:
        for name in ("resize", "crash", "mail"):
            producer.send(Message(TOPIC, name.encode()))

    with SimpleConsumer("example-workers", subscriptions={TOPIC: "*"}) as consumer:
        # Received messages are invisible to the rest of the consumer group for a minute.
        for message in consumer.receive(3, invisible_s=60):
            if message.body == b"crash":
                consumer.change_invisible_duration(message, 0)  # redeliver immediately
            else:
                consumer.ack(message)
                print("done:", message.body.decode())
        [again] = consumer.receive(1, invisible_s=60, wait_s=30)
        print("again:", again.body.decode(), "after", again.reconsume_times, "failure")
        consumer.ack(again)
        print("left:", len(consumer.receive(wait_s=0)))


if __name__ == "__main__":
    main()
