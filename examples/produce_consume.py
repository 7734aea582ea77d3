"""Send messages and consume them in a consumer group. Needs DLEDGER_NAMESERVER=host:port."""

from dledger import ConsumeFrom, Message, Producer, PushConsumer, ReceivedMessage

TOPIC = "example-hello"


def main() -> None:
    with Producer("example") as producer:
        for number in range(5):
            result = producer.send(Message(TOPIC, b"hello %d" % number, keys=[str(number)]))
            assert result.queue.topic == TOPIC  # committed: on disk on a majority of replicas

    bodies = []
    consumer = PushConsumer(
        "example-hello-readers",
        subscriptions={TOPIC: "*"},
        consume_from=ConsumeFrom.EARLIEST,
    )

    def handle(message: ReceivedMessage) -> None:
        bodies.append(message.body.decode())  # an exception would cause a redelivery
        if len(bodies) == 5:
            consumer.stop()

    with consumer:
        consumer.run(handle)
    print(*sorted(bodies), sep="\n")


if __name__ == "__main__":
    main()
