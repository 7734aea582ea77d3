"""The shop against a real cluster, which dledger's pytest fixture starts."""

import time

from fastapi.testclient import TestClient
from models import blocked_cards, paid, reminded
from shop import api

from dledger import Admin


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_only_an_unpaid_order_gets_a_reminder(dledger_cluster):
    with Admin() as admin, TestClient(api) as web:
        web.post("/orders", json={"id": 1, "card": "visa", "cents": 500})
        web.post("/orders", json={"id": 2, "card": "blocked", "cents": 700})
        wait_until(lambda: any(queue.waiting for queue in admin.dead_letters().queues("billing")))
        wait_until(lambda: paid == {1})

    dledger_cluster.advance(hours=2)
    with TestClient(api) as web:
        wait_until(lambda: reminded)
        blocked_cards.clear()
        assert web.post("/replay").json() == 1
        wait_until(lambda: paid == {1, 2})
    assert reminded == {2}
