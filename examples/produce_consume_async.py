"""Send messages and consume them in a consumer group, with asyncio."""

import asyncio

from dledger import AsyncProducer, AsyncPushConsumer, ConsumeFrom, Message, ReceivedMessage

TOPIC = "example-hello-async"


async def main() -> None:
    async with AsyncProducer("example") as producer:
        # Concurrent sends are batched automatically.
        await asyncio.gather(
            *(producer.send(Message(TOPIC, b"hello %d" % number)) for number in range(5))
        )

    bodies = []
    consumer = AsyncPushConsumer(
        "example-hello-async-readers",
        subscriptions={TOPIC: "*"},
        consume_from=ConsumeFrom.EARLIEST,
    )

    async def handle(message: ReceivedMessage) -> None:
        bodies.append(message.body.decode())  # an exception would cause a redelivery
        if len(bodies) == 5:
            consumer.stop()

    async with consumer:
        await consumer.run(handle, concurrency=4)
    print(*sorted(bodies), sep="\n")


if __name__ == "__main__":
    asyncio.run(main())
