"""A service that runs until SIGTERM and then shuts down gracefully."""

import os
import signal

from dledger import Application, ConsumeFrom, Message, Producer, PushConsumer, ReceivedMessage

ORDERS, BILLS = "example-service-orders", "example-service-bills"


def main() -> None:
    app = Application()
    producer = app.use(Producer("example"))  # stays open while handlers run

    def bill(message: ReceivedMessage) -> None:
        producer.send(Message(BILLS, b"bill for " + message.body))

    def ship(message: ReceivedMessage) -> None:
        print(message.body.decode())
        os.kill(os.getpid(), signal.SIGTERM)  # as Docker, Kubernetes and systemd do

    for group, topic, handler in (("billing", ORDERS, bill), ("shipping", BILLS, ship)):
        consumer = PushConsumer(
            f"example-{group}", subscriptions={topic: "*"}, consume_from=ConsumeFrom.EARLIEST
        )
        app.consume(consumer, handler)
    with Producer("example") as shop:
        shop.send(Message(ORDERS, b"two apples"))
    app.run()
    print("ended in order")


if __name__ == "__main__":
    main()
