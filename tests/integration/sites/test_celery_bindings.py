"""Running workers restore the queues and bindings that a forced switch has lost."""

import contextlib
from unittest.mock import AsyncMock

import pytest
from kombu import Connection, Exchange, Queue, binding

from dledger.celery.bindings import ExchangeBindings
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import cut_off_west, lose_east
from tests.support.waiting import wait_until

SHOP = Exchange("shop", "topic")


def queue(name, *keys):
    return Queue(name, bindings=[binding(SHOP, key) for key in keys])


KEPT = {
    "nothing": [],
    "exchange": [queue("other", "refund")],
    "queue": [Queue("mail"), queue("other", "refund")],
    "one binding": [queue("mail", "refund")],
}


@pytest.mark.parametrize("kept", KEPT)
def test_a_lost_binding_gets_each_task_that_was_sent_after_the_switch_once(kept, monkeypatch):
    repair = ExchangeBindings.repair
    monkeypatch.setattr("dledger.celery.shared_queues.REPAIR_S", 0.1)
    monkeypatch.setattr(ExchangeBindings, "repair", AsyncMock())
    received = []

    def has_received(body):
        with contextlib.suppress(TimeoutError):
            worker.drain_events(timeout=0.1)
        return body in received

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(replicas=1, sites=["east", "west"]))
        stack.callback(CLUSTER_CLIENTS.close)
        worker = stack.enter_context(Connection(f"dledger://{cluster.nameserver}"))
        with worker.clone() as earlier:
            for each in KEPT[kept]:
                each(earlier).declare()
        cut_off_west(cluster)
        callbacks = [lambda body, _: received.append(body)]
        mail = queue("mail", "refund", "invoice")
        stack.enter_context(worker.Consumer(mail, callbacks=callbacks, no_ack=True))
        worker.Producer().publish("before", "invoice", exchange=SHOP)
        wait_until(lambda: has_received("before"))
        lose_east(cluster)
        for key in ("refund", "invoice"):
            worker.Producer().publish(key, key, exchange=SHOP)
        if kept == "one binding":
            wait_until(lambda: has_received("refund"))
        monkeypatch.setattr(ExchangeBindings, "repair", repair)
        wait_until(lambda: has_received("invoice") and "refund" in received)
        worker.Producer().publish("last", "refund", exchange=SHOP)
        wait_until(lambda: has_received("last"))
        assert sorted(received) == ["before", "invoice", "last", "refund"]
