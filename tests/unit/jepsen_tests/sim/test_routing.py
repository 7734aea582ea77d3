"""The ledger's rules for Celery's exchanges accept what is promised, and each can fail."""

import math

import pytest

from jepsen_tests.sim.application.ledger.journal import Journal, QueueChange, Receipt, Task
from jepsen_tests.sim.application.ledger.routing import matches
from jepsen_tests.sim.application.ledger.rules import violations
from jepsen_tests.sim.application.scenario import Cluster, Scenario, StartWorker


def change(action, begin_s, *, is_known=True):
    end_s = begin_s + 1.0 if is_known else math.inf
    return QueueChange(action, "mail", "work", "fast", begin_s, end_s, end_s)


def broken(changes, *, is_received, status="acknowledged"):
    """Return the rules that are broken by a task which is sent from 10 s to 11 s."""
    steps = (StartWorker(at_s=0.0, number=1, queue="mail"),)
    scenario = Scenario(seed=0, seconds=1.0, cluster=Cluster(), topics=(), groups=(), steps=steps)
    journal = Journal(scenario, lambda: 100.0)
    journal.queue_changes += changes
    journal.tasks["t"] = Task(
        id="t", exchange="work", routing_key="fast", begin_s=10.0, end_s=11.0, status=status
    )
    if is_received:
        journal.receipts["mail", "t"].append(Receipt(started_s=50.0, at_s=51.0))
    return [rule for rule, _ in violations(journal)]


@pytest.mark.parametrize(
    ("changes", "if_received", "if_not"),
    [
        ([], ["misrouted"], []),
        ([change("bind", 1)], [], ["routed"]),
        ([change("bind", 9.5)], [], []),
        ([change("bind", 1, is_known=False)], [], []),
        ([change("bind", 20)], ["misrouted"], []),
        ([change("bind", 1), change("unbind", 5)], ["misrouted"], []),
        ([change("bind", 1), change("unbind", 10.5)], [], []),
        ([change("bind", 1), change("unbind", 20)], [], ["routed"]),
        ([change("bind", 1), change("unbind", 3), change("bind", 5)], [], ["routed"]),
        ([change("unbind", 1, is_known=False), change("bind", 5)], [], []),
        ([change("bind", 1), change("delete", 5)], ["misrouted"], []),
        ([change("bind", 1), change("delete", 20)], ["queue-deletion"], []),
    ],
)
def test_a_task_reaches_the_queues_that_were_bound_at_its_send(changes, if_received, if_not):
    assert broken(changes, is_received=True) == if_received
    assert broken(changes, is_received=False) == if_not


def test_a_refused_task_reaches_no_queue():
    assert broken([change("bind", 1)], is_received=True, status="refused") == ["misrouted"]


@pytest.mark.parametrize(
    ("exchange", "binding_key", "routing_key", "is_match"),
    [
        ("work", "fast", "slow", False),
        ("all", "", "any", True),
        ("news", "eu.*", "eu.sport", True),
        ("news", "eu.*", "eu.sport.live", False),
        ("news", "#.live", "live", True),
        ("news", "#.live", "eu.alive", False),
    ],
)
def test_bindings_match_as_in_amqp(exchange, binding_key, routing_key, is_match):
    task = Task(id="t", exchange=exchange, routing_key=routing_key, begin_s=0.0)
    assert matches(QueueChange("bind", "mail", exchange, binding_key, 0.0), task) == is_match
