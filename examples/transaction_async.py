"""Send messages that consumers see only if a local transaction succeeds, with asyncio."""

import asyncio

from dledger import (
    AsyncPushConsumer,
    AsyncTransactionProducer,
    ConsumeFrom,
    Message,
    ReceivedMessage,
    SendResult,
    TransactionState,
)

TOPIC = "example-bookings-async"
BOOKED: set[str] = set()  # stands for the application's database


async def book(message: Message, half: SendResult) -> TransactionState:
    """Run the local transaction. The half message is stored but invisible to consumers."""
    if message.body == b"too expensive":
        return TransactionState.ROLLBACK
    BOOKED.add(half.message_id)
    return TransactionState.COMMIT


async def check(message: ReceivedMessage) -> TransactionState:
    """Resolve a transaction whose outcome the broker missed, for example after a crash."""
    return TransactionState.COMMIT if message.message_id in BOOKED else TransactionState.UNKNOWN


async def main() -> None:
    async with AsyncTransactionProducer("example-bookings-async", checker=check) as producer:
        for body in (b"cheap", b"too expensive", b"fair"):
            result = await producer.send(Message(TOPIC, body), book)
            print(body.decode(), result.state.name)

    seen = []
    async with AsyncPushConsumer(
        "example-bookings-async-readers",
        subscriptions={TOPIC: "*"},
        consume_from=ConsumeFrom.EARLIEST,
    ) as consumer:
        async for message in consumer.messages(idle_timeout_s=3):
            with message:
                seen.append(message.body.decode())
    print("consumed:", *sorted(seen))


if __name__ == "__main__":
    asyncio.run(main())
