"""The private queues of Celery's workers across a forced switch."""

from functools import partial
from uuid import uuid4

import pytest
from kombu import Connection, Exchange, Queue

from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.testing import LocalCluster
from tests.integration.sites import test_switch_back as back
from tests.integration.sites.test_forced_switch import cut_off_west, lose_east
from tests.support.waiting import wait_until

CONTROL = Exchange("celery.pidbox", "fanout")


@pytest.fixture
def cluster():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        yield cluster
        CLUSTER_CLIENTS.close()


def test_a_mailbox_gets_each_command_after_its_binding_once(cluster):
    with Connection(f"dledger://{cluster.nameserver}") as connection:

        def bind(name):
            queue = Queue(f"{name}.celery.pidbox", CONTROL, durable=False, auto_delete=True)
            queue(connection).declare()
            return queue

        def publish(*commands):
            for command in commands:
                connection.Producer().publish(command, exchange=CONTROL)

        def take(queue, last):
            taken = []
            callbacks = [lambda body, _message: taken.append(body)]
            with connection.Consumer(queue, callbacks=callbacks, no_ack=True):
                while last not in taken:
                    connection.drain_events(timeout=60)
            return taken

        old = bind("old")
        cut_off_west(cluster)
        publish("lost")
        assert take(old, "lost") == ["lost"]
        lose_east(cluster)
        publish("ping", "shutdown")
        assert take(old, "shutdown") == ["ping", "shutdown"]
        new = bind("new")
        publish("stats")
        assert take(new, "stats") == ["stats"]
        assert take(old, "stats") == ["stats"]


def test_a_mailbox_that_is_idle_during_a_switch_gets_the_new_message(cluster):
    with Connection(f"dledger://{cluster.nameserver}") as connection:
        queue = Queue("idle.celery.pidbox", CONTROL, durable=False, auto_delete=True)(connection)
        queue.declare()

        def exchange(*commands):
            for command in commands:
                connection.Producer().publish(command, exchange=CONTROL)
            return [message.payload for message in iter(lambda: queue.get(no_ack=True), None)]

        assert exchange("kept") == ["kept"]
        cut_off_west(cluster)
        assert exchange("lost", "lost too") == ["lost", "lost too"]
        lose_east(cluster)
        assert exchange("new") == ["new"]


@pytest.mark.parametrize("in_west", [[], ["ping"]])
def test_no_mailbox_gets_the_old_commands_that_superseding_brings_back(
    cluster, west_nameserver, in_west
):
    with Connection(f"dledger://{cluster.nameserver};dledger://{west_nameserver}") as connection:

        def bind(name):
            queue = Queue(f"{name}.celery.pidbox", CONTROL, durable=False, auto_delete=True)
            queue(connection).declare()
            return queue(connection)

        def publish(*commands):
            for command in commands:
                connection.Producer().publish(command, exchange=CONTROL)

        def take(queue):
            return [message.payload for message in iter(partial(queue.get, no_ack=True), None)]

        def lose():
            publish("stats", "revoke", "shutdown")
            assert take(old) == ["stats", "revoke", "shutdown"]

        old = bind("old")
        kept_ms = back.lose_east(cluster, west_nameserver, [], lose)
        publish(*in_west)
        new = bind("new")
        assert (take(old), take(new)) == (in_west, [])
        back.lose_west(cluster)
        back.supersede(cluster, kept_ms)
        cluster.wait_until_serving()
        publish("last")
        assert wait_until(partial(take, old)) == wait_until(partial(take, new)) == ["last"]


def test_a_mailbox_gets_the_unread_results_that_superseding_brings_back(cluster, west_nameserver):
    with Connection(f"dledger://{cluster.nameserver};dledger://{west_nameserver}") as connection:
        queue = Queue(str(uuid4()), durable=False, auto_delete=True)(connection)
        queue.declare()

        def publish(*results):
            for result in results:
                connection.Producer().publish(result, routing_key=queue.name)

        def take():
            return [message.payload for message in iter(partial(queue.get, no_ack=True), None)]

        publish("kept")
        assert take() == ["kept"]
        kept_ms = back.lose_east(cluster, west_nameserver, [], partial(publish, "x", "y", "z"))
        publish("west")
        assert wait_until(take) == ["west"]
        back.lose_west(cluster)
        back.supersede(cluster, kept_ms)
        cluster.wait_until_serving()
        publish("last")
        assert wait_until(take) == ["x", "y", "z", "last"]
        assert take() == []
