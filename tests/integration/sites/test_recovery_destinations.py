"""`dledger site recover` when a message has also lost its queue, binding or transaction."""

import asyncio
import sys
import threading

import pytest
from kombu import Connection, Exchange, Queue

from cli.errors import CommandError
from cli.operations.retire import Retirement
from dledger import Admin, Message, Producer, PushConsumer, TransactionProducer, TransactionState
from dledger.access.credentials import make_credentials, write_credentials
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.client.admin.partial_cluster import PartialAdmin
from dledger.client.admin.users import UserRule
from dledger.message import Property
from dledger.testing import LocalCluster
from tests.integration.access.test_access import SECRET
from tests.integration.cli.test_sites import as_json, run_command
from tests.integration.sites.test_forced_switch import (
    bring_back,
    cut_off_west,
    lose_east,
    send,
)
from tests.integration.sites.test_recovery import (
    configure,
    is_reported,
    lose_and_return,
    receive,
    recover,
)
from tests.support.waiting import wait_until


def two_sites(**options):
    return LocalCluster(replicas=1, sites=["east", "west"], **options)


def transactions(cluster, state):
    return TransactionProducer("tx", checker=lambda _: state, nameserver=cluster.nameserver)


def leave_open(_message, _half):
    return TransactionState.UNKNOWN


def check_back_until(cluster, condition):
    wait_until(lambda: cluster.advance(seconds=31) or condition())


def test_the_messages_of_a_missing_queue_stay_together():
    with two_sites() as cluster:
        cluster.create_topic("t", queue_count=4)
        cut_off_west(cluster)
        configure(cluster, "t", queue_count=8)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for number in range(6):  # too large to share a batch
                producer.send(Message("t", b"%-400000d" % number, keys=["7", "7"]), queue=6)
        lose_and_return(cluster)
        assert recover(cluster)["sent"] == 6
        received = []
        wait_until(lambda: received.extend(receive(cluster, "t", 0)) or len(received) == 6)
        assert [(it.queue_id, int(it.body), it.keys) for it in received] == [
            (2, number, ["7", "7"]) for number in range(6)
        ]


def test_tasks_wait_for_their_lost_binding():
    exchange = Exchange("shop", "topic")
    mail, other = Queue("mail", exchange, "invoice"), Queue("other", exchange, "refund")
    with two_sites() as cluster:
        url = f"dledger://{cluster.nameserver}"
        with Connection(url) as connection:
            other(connection).declare()
            cut_off_west(cluster)
            mail(connection).declare()
            connection.Producer().publish("a", "invoice", exchange=exchange)
        CLUSTER_CLIENTS.close()
        lose_east(cluster)
        cluster.advance(hours=2)
        bring_back(cluster)
        [(topic, [error])] = recover(cluster, code=3)["failed"].items()
        assert f"--topic {topic}" in error and is_reported(cluster)
        with Connection(url) as connection:
            mail(connection).declare()
            assert recover(cluster, "--topic", topic)["sent"] == 1
            assert wait_until(lambda: mail(connection).get(no_ack=True)).payload == "a"
        CLUSTER_CLIENTS.close()


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_a_transaction_keeps_its_queue_and_its_whole_time_to_live(is_abandoned):
    with two_sites(settings={"transactions": {"check_max": 3}}) as cluster:
        configure(cluster, "t", queue_count=4, ttl_s=600)
        cut_off_west(cluster)
        with transactions(cluster, TransactionState.UNKNOWN) as producer:
            producer.send(Message("t", b"1"), leave_open, queue=3)
            if is_abandoned:
                check_back_until(cluster, lambda: has_abandoned(cluster))
        lose_and_return(cluster)
        cluster.advance(minutes=20)
        with transactions(cluster, TransactionState.COMMIT):
            assert recover(cluster)["sent"] == 1
            received = []
            check_back_until(cluster, lambda: received.extend(receive(cluster, "t", 0)) or received)
        assert [(it.queue_id, it.body) for it in received] == [(3, b"1")]


def has_abandoned(cluster):
    found = as_json("doctor", code=None, nameserver=cluster.nameserver)["findings"]
    return any("abandoned" in each["kind"] for each in found)


def test_a_broker_group_that_is_down_is_named():
    with two_sites(groups=2) as cluster:
        cluster.create_topic("t", queue_count=1, groups=["broker-b"])
        for name in cluster.replicas("broker-b"):
            cluster.stop(name)
        assert [*recover(cluster, code=3)["unchecked"]] == ["broker-b"]


def test_a_user_who_cannot_keep_the_identities_sends_nothing(tmp_path, monkeypatch):
    def sign_in(name, secret):
        monkeypatch.setenv("DLEDGER_ACCESS_KEY", name)
        monkeypatch.setenv("DLEDGER_SECRET_KEY", secret)

    write_credentials(path := tmp_path / "credentials.toml", root := make_credentials("root"))
    sign_in(root.access_key, root.secret_key)
    with two_sites(settings={"access": {"credentials": str(path)}}) as cluster:
        cluster.create_topic("t", queue_count=1)
        rules = {"Cluster:*": ("Get",), "Topic:t": ("Pub", "Sub")}
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.users().create("ann", SECRET)
            admin.users().grant("ann", [UserRule(resource=r, actions=a) for r, a in rules.items()])
        cut_off_west(cluster)
        send(cluster, [1])
        lose_and_return(cluster)
        sign_in("ann", SECRET)
        refused = run_command("site", "recover", "--yes", code=1, nameserver=cluster.nameserver)
        assert b"Update" in refused.stderr
        sign_in(root.access_key, root.secret_key)
        assert recover(cluster)["sent"] == 1


def test_transactions_wait_while_too_many_others_are_open_to_compare(monkeypatch):
    with two_sites() as cluster:
        served = sys.modules["dledger.testing.server_loader.broker.monitoring.pending_messages"]
        monkeypatch.setattr(served, "SHOWN_MAX", 1)
        cluster.create_topic("t", queue_count=1)
        with transactions(cluster, TransactionState.UNKNOWN) as producer:
            for body in (b"1", b"2"):
                producer.send(Message("t", body), leave_open)
            cut_off_west(cluster)
            producer.send(Message("t", b"3"), leave_open)
        lose_and_return(cluster)
        refused = run_command("site", "recover", "--yes", code=3, nameserver=cluster.nameserver)
        assert b"too many open transactions" in refused.stderr
        assert recover(cluster, "--allow-unchecked", code=3)["sent"] == 1


def test_a_broker_group_retires_only_after_its_lost_messages_are_recovered():
    with two_sites(groups=2) as cluster:
        cluster.create_topic("t", queue_count=1, groups=["broker-b"])
        cut_off_west(cluster)
        send(cluster, [1])
        cluster.kill_site("east")
        cluster.heal()
        cluster.switch_site("west", force=True)
        bring_back(cluster)

        async def retire():
            async with PartialAdmin(nameserver=cluster.nameserver) as admin:
                await Retirement(admin, "broker-b", print).run(grace_s=0, timeout_s=60)

        with pytest.raises(CommandError, match="site recover"):
            asyncio.run(retire())
        assert recover(cluster)["sent"] == 1
        asyncio.run(retire())
        assert [(it.broker_name, it.body) for it in receive(cluster, "t")] == [("broker-a", b"1")]


def test_a_delayed_message_keeps_its_id_although_it_was_retried():
    seen = []

    def fail_once(message):
        seen.append(message.offset_message_id)
        if len(seen) == 1:
            raise RuntimeError("again")

    with two_sites() as cluster:
        at = {"nameserver": cluster.nameserver}
        cluster.create_topic("t", queue_count=1)
        cut_off_west(cluster)
        with Producer("p", **at) as producer:
            producer.send(Message("t", b"1"), delay=1)
        with PushConsumer("h", subscriptions={"t": "*"}, consume_from="earliest", **at) as consumer:
            running = threading.Thread(target=consumer.run, args=[fail_once])
            running.start()
            check_back_until(cluster, lambda: len(seen) == 2)
            consumer.stop()
            running.join()
        lose_and_return(cluster)
        assert recover(cluster)["sent"] == 1
        [message] = receive(cluster, "t")
        assert message.properties[Property.FORMER_ID] == seen[0]
