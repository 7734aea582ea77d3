"""Routing of tasks that are small on the disk but slow to inflate."""

from importlib import import_module

from kombu import Connection, Exchange, Queue

from dledger.testing import LocalCluster
from tests.support.waiting import wait_until

SERVER = "dledger.testing.server_loader.broker"


def test_they_are_inflated_once_and_copied_in_steps_in_their_order(monkeypatch):
    router, envelopes, slices = (
        import_module(f"{SERVER}.{name}")
        for name in ("exchanges.router", "messages.envelopes", "scheduling.time_slices")
    )
    events, inflate, attached_ack = [], envelopes.inflate, router.attached_ack
    monkeypatch.setattr(slices, "READ_S", 0)
    monkeypatch.setattr(envelopes, "inflate", lambda each: events.append("copy") or inflate(each))
    monkeypatch.setattr(
        router, "attached_ack", lambda ack: events.append("ack") or attached_ack(ack)
    )
    with LocalCluster(1) as cluster, Connection(f"dledger://{cluster.nameserver}") as connection:
        queue = Queue("grid", Exchange("jobs", "topic"), "#")(connection.default_channel)
        queue.declare()
        with monkeypatch.context() as paused:
            paused.setattr(router.ExchangeRouter, "is_paused", lambda *_: True)
            for number in range(4):
                connection.Producer().publish([number, "0" * 100_000], "a", exchange=queue.exchange)
        assert [wait_until(queue.get).payload[0] for _ in range(4)] == [0, 1, 2, 3]
    assert events == ["copy", "ack"] * 4
