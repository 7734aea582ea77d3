"""Send delayed messages, and recall one before it is due."""

import time

from dledger import ConsumeFrom, Message, Producer, PushConsumer

TOPIC = "example-later"


def main() -> None:
    began = time.time()
    with Producer("example") as producer:
        # `delay` takes seconds or a timedelta. Within a queue, messages arrive in order of due
        # time.
        producer.send(Message(TOPIC, b"in a second"), delay=1, queue=0)
        at = time.time() + 1.5
        producer.send(Message(TOPIC, b"half a second later"), deliver_at=at, queue=0)
        regretted = producer.send(Message(TOPIC, b"never"), delay=60)
        producer.recall(regretted.recall_handle)

    with PushConsumer(
        "example-later-readers",
        subscriptions={TOPIC: "*"},
        consume_from=ConsumeFrom.EARLIEST,
    ) as consumer:
        for message in consumer.messages(idle_timeout_s=30):
            with message:
                assert time.time() >= began + 1, "early"
                print(message.body.decode())
            if message.body.startswith(b"half"):
                break


if __name__ == "__main__":
    main()
