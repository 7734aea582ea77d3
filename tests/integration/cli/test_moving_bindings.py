"""Tests that the bindings of Celery exchanges follow their topics to other broker groups."""

import pytest
from kombu import Connection, Exchange, Queue

from broker.replicated import topic_groups
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.client.cluster.binding_requests import change_bindings
from dledger.remoting.bodies.pop import BindingChange
from dledger.testing import LocalCluster
from tests.integration.cli.test_broker_groups import QUICKLY, Operator
from tests.support.rounds import confirm_in
from tests.support.stored import bodies_in
from tests.support.waiting import wait_until

SHOP = Exchange("shop", "topic")
TOPIC = "shop%exchange"


@pytest.fixture
def three(capfd):
    with LocalCluster(replicas=1, groups=3) as cluster:
        yield Operator(cluster, capfd)
        CLUSTER_CLIENTS.close()


def connect(operator):
    return Connection(f"dledger://{operator.cluster.nameserver}")


def bind(operator, queue, topic, *, topic_in=("broker-b",)):
    operator.cluster.create_topic(topic, queue_count=1, groups=list(topic_in))
    operator.cluster.create_topic(queue.name, queue_count=1, groups=["broker-b"])
    with connect(operator) as connection:
        queue(connection).declare()


def routing_keys(operator, broker_name):
    rules = operator.call(
        lambda admin: change_bindings(admin._session, broker_name, TOPIC, "mail", BindingChange())
    ).rules
    return rules and [rule.routing_key for rule in rules]


@pytest.mark.parametrize(
    ("exchange", "key", "topic"),
    [(SHOP, "invoice", TOPIC), (Exchange("orders"), "orders", "orders")],
)
def test_an_exchange_keeps_its_bindings_when_its_broker_group_retires(three, exchange, key, topic):
    bind(three, Queue("mail", exchange, key), topic)
    three.run("broker-group retire broker-b", *QUICKLY)
    three.cluster.stop("broker-b-0")
    three.run("broker-group forget broker-b")
    CLUSTER_CLIENTS.close()
    with connect(three) as connection:
        connection.Producer().publish("task", key, exchange=exchange)
    wait_until(lambda: bodies_in(three.cluster, "mail"))


def test_the_binding_of_a_deleted_queue_does_not_stop_a_retirement(three):
    bind(three, Queue("mail", SHOP, "invoice"), TOPIC)
    three.run("topic delete mail --yes")
    three.run("broker-group retire broker-b", *QUICKLY)


def test_a_queue_is_deleted_again_although_its_cached_route_has_a_forgotten_broker_group(three):
    with connect(three) as connection:
        queue = Queue("mail")(connection.default_channel)
        queue.declare()
        connection.Producer().publish("task", "mail")
        three.run("topic delete mail --yes")
        three.cluster.stop("broker-b-0")
        three.run("broker-group forget broker-b")
        queue.delete()


def test_a_queue_stays_in_one_broker_group_although_its_exchange_is_in_all(three):
    bind(three, Queue("mail", SHOP, "invoice"), TOPIC)
    three.cluster.create_topic(TOPIC, queue_count=1)  # afterwards, since binding extends the queue
    three.run("broker-group retire broker-b --to broker-c", *QUICKLY)
    assert routing_keys(three, "broker-c") == ["invoice"]
    assert "mail" not in three.metadata("broker-a").topics


def test_an_added_broker_group_gets_earlier_bindings_and_those_of_a_client_with_an_old_route(three):
    bind(three, Queue("mail", SHOP, "invoice"), TOPIC)
    with connect(three) as connection:
        connection.Producer().publish("task", "invoice", exchange=SHOP)
        three.run("broker-group add broker-c")
        assert routing_keys(three, "broker-c") == ["invoice"]
        Queue("mail", SHOP, "reminder")(connection).declare()
    assert routing_keys(three, "broker-b") == ["invoice", "reminder"]
    assert routing_keys(three, "broker-c") == ["invoice", "reminder"]


def test_a_forgotten_broker_group_gets_no_sends_until_it_has_the_new_bindings(three):
    def writable():
        route = three.call(lambda admin: admin._session.route(TOPIC, refresh=True))
        return {queue.broker_name for queue in route.publish_queues}

    three.cluster.create_topic("mail", queue_count=1)
    bind(three, Queue("mail", SHOP, "invoice"), TOPIC, topic_in=("broker-a", "broker-b"))
    three.cluster.stop("broker-b-0")
    three.run("broker-group forget broker-b")
    CLUSTER_CLIENTS.close()
    with connect(three) as connection:
        Queue("mail", SHOP, "reminder")(connection).declare()
    three.cluster.restart()
    three.cluster.wait_until_serving()
    assert writable() == {"broker-a"}
    assert "broker-b gets no sends" in three.disagreements(code=4)
    assert "omit --no-topics" in three.run("broker-group add broker-b --no-topics", code=2)
    three.run("broker-group add broker-b")
    assert routing_keys(three, "broker-b") == ["invoice", "reminder"]
    assert writable() == {"broker-a", "broker-b"}


@pytest.mark.parametrize("is_deleted", [False, True], ids=["added", "created again"])
def test_a_new_copy_of_an_exchange_does_not_wait_for_an_unbound_queue(three, is_deleted):
    bind(three, Queue("mail", SHOP, "invoice"), TOPIC)
    with connect(three) as connection:
        audit = Queue("audit", SHOP, "#")(connection.default_channel)
        audit.declare()
        audit.unbind_from(SHOP, "#")
    if is_deleted:
        three.run(f"topic delete {TOPIC} --yes")
        three.cluster.create_topic(TOPIC, groups=["broker-b"])
    else:
        three.run("broker-group add broker-c")
    host = three.cluster._hosts["broker-b-0" if is_deleted else "broker-c-0"]
    confirm_in(host)
    assert [*topic_groups.groups_of(host._broker.store.rows, TOPIC)] == ["mail"]
    assert is_deleted or three.metadata("broker-b").consumers[TOPIC] == ["mail"]  # for `retire`
