"""Receive messages and acknowledge or release each one, with asyncio."""

import asyncio

from dledger import AsyncAdmin, AsyncProducer, AsyncSimpleConsumer, Message

TOPIC = "example-jobs-async"


async def main() -> None:
    async with AsyncAdmin() as admin:
        first = min((await admin.cluster()).brokers)  # one queue in all, so in one broker group
        await admin.create_topic(TOPIC, queue_count=1, broker_names=[first])
    async with AsyncProducer("example-async") as producer:
        for name in ("resize", "crash", "mail"):
            await producer.send(Message(TOPIC, name.encode()))

    async with AsyncSimpleConsumer("example-workers-async", subscriptions={TOPIC: "*"}) as consumer:
        # Received messages are invisible to the rest of the consumer group for a minute.
        for message in await consumer.receive(3, invisible_s=60):
            if message.body == b"crash":
                await consumer.change_invisible_duration(message, 0)  # redeliver immediately
            else:
                await consumer.ack(message)
                print("done:", message.body.decode())
        [again] = await consumer.receive(1, invisible_s=60, wait_s=30)
        print("again:", again.body.decode(), "after", again.reconsume_times, "failure")
        await consumer.ack(again)
        print("left:", len(await consumer.receive(wait_s=0)))


if __name__ == "__main__":
    asyncio.run(main())
