"""Send delayed messages, and recall one before it is due, with asyncio."""

import asyncio
import datetime

from dledger import AsyncProducer, AsyncPushConsumer, ConsumeFrom, Message

TOPIC = "example-later-async"


async def main() -> None:
    second = datetime.timedelta(seconds=1)
    async with AsyncProducer("example") as producer:
        # Within a queue, messages arrive in order of due time.
        await producer.send(Message(TOPIC, b"in a second"), delay=second, queue=0)
        at = datetime.datetime.now(datetime.UTC) + 1.5 * second
        await producer.send(Message(TOPIC, b"half a second later"), deliver_at=at, queue=0)
        regretted = await producer.send(Message(TOPIC, b"never"), delay=60 * second)
        await producer.recall(regretted.recall_handle)

    async with AsyncPushConsumer(
        "example-later-async-readers",
        subscriptions={TOPIC: "*"},
        consume_from=ConsumeFrom.EARLIEST,
    ) as consumer:
        async for message in consumer.messages(idle_timeout_s=30):
            with message:
                print(message.body.decode())
            if message.body.startswith(b"half"):
                break


if __name__ == "__main__":
    asyncio.run(main())
