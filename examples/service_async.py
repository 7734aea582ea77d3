"""An asyncio service that runs until SIGTERM and then shuts down gracefully."""

import asyncio
import os
import signal

from dledger import (
    AsyncApplication,
    AsyncProducer,
    AsyncPushConsumer,
    ConsumeFrom,
    Message,
    ReceivedMessage,
)

ORDERS, BILLS = "example-service-orders-async", "example-service-bills-async"


async def main() -> None:
    app = AsyncApplication()
    producer = app.use(AsyncProducer("example"))  # stays open while handlers run

    async def bill(message: ReceivedMessage) -> None:
        await producer.send(Message(BILLS, b"bill for " + message.body))

    async def ship(message: ReceivedMessage) -> None:
        print(message.body.decode())
        os.kill(os.getpid(), signal.SIGTERM)  # as Docker, Kubernetes and systemd do

    for group, topic, handler in (("billing", ORDERS, bill), ("shipping", BILLS, ship)):
        consumer = AsyncPushConsumer(
            f"example-{group}-async",
            subscriptions={topic: "*"},
            consume_from=ConsumeFrom.EARLIEST,
        )
        app.consume(consumer, handler)
    async with AsyncProducer("example") as shop:
        await shop.send(Message(ORDERS, b"two apples"))
    await app.run()
    print("ended in order")


if __name__ == "__main__":
    asyncio.run(main())
