"""Tests for deduplication on the gRPC fast path, which responds before the apply."""

from types import SimpleNamespace

from broker.append.deduplication import MessageIdDeduplicator
from broker.messages.topic_orders import TopicOrders
from broker.replicated.messages_command import EncodedMessage
from broker.send.grpc_fast_path import GrpcFastPath, SingleMessage
from tests.unit.broker.test_appender import TOPIC, run_pending, scripted

KEY = "01" + "A" * 16 + "0" * 16


class Index:
    """An empty key index, as if no entry had been applied."""

    def find_recent(self, _topic_id, _key):
        return []


def test_a_duplicate_of_a_committed_unapplied_message_is_not_stored():
    heard, left = [], []

    async def script(bench):
        bench.raft.serve(1)
        ids = bench.appender.message_ids = MessageIdDeduplicator(Index(), None, None)
        context = SimpleNamespace(
            appender=bench.appender,
            clock=bench.clock,
            gate=SimpleNamespace(check_new_data=lambda: None),
            counters=SimpleNamespace(deduplicated=0),
            statistics=SimpleNamespace(stored=lambda *_, **__: None),
        )
        intake = SimpleNamespace(compose=lambda *_: EncodedMessage(bytes(100), 0, KEY.encode()))
        context.topic_orders = TopicOrders()
        sends = GrpcFastPath(context, intake, ids)
        message = SingleMessage(KEY, "", "", "", "", 0, b"body")

        def take(name):
            def stored(first, _places, error):
                heard.append((name, first, error))

            sends.take(TOPIC, message, bytes(8), stored, lambda: left.append(name))

        take("first")
        await run_pending()
        bench.raft.commit()
        assert (heard, left) == ([("first", 0, None)], ["first"])
        take("again")
        await run_pending()
        assert len(heard) == 1
        bench.raft.decide()
        assert heard == [("first", 0, None), ("again", 0, None)]

    assert len(scripted(script).raft.bodies) == 1
