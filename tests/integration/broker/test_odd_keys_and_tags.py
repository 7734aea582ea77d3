"""Tests that the broker can look up keys and tags that contain unusual whitespace."""

from dledger import AsyncAdmin, AsyncProducer, AsyncPullConsumer, ConsumeFrom, Message
from dledger.testing import AsyncLocalCluster

KEYS = ["订单\u300017", "12\u00a0345,00", "row\t7", "line\n7", "\u2003wide"]
TAGS = [" created", "created\n", "\u3000created", "création 🎉", "\t"]


async def test_keys_and_tags_with_unusual_whitespace_are_found():
    async with AsyncLocalCluster(replicas=1) as cluster:
        await cluster.create_topic("t", queue_count=1)
        place = {"nameserver": cluster.nameserver}
        async with (
            AsyncProducer("p", **place) as producer,
            AsyncAdmin(**place) as admin,
            AsyncPullConsumer("c", consume_from=ConsumeFrom.EARLIEST, **place) as reader,
        ):
            for key in KEYS:
                await producer.send(Message("t", b"x", keys=[key, "other"]))
                (found,) = await admin.messages_by_key("t", key)
                assert found.keys == [key, "other"]
            (queue,) = await reader.queues("t")
            for tag in TAGS:
                sent = await producer.send(Message("t", b"x", tags=tag))
                reader.seek(queue, sent.queue_offset)
                (message,) = await reader.pull(queue, expression=tag, timeout_s=60)
                assert message.tags == tag
