"""Tests that the client reports missing permissions to the caller."""

import time
from functools import partial

import pytest

from dledger import (
    Admin,
    Message,
    Producer,
    ProducerConfig,
    PushConsumer,
    PushConsumerConfig,
    SimpleConsumer,
)
from dledger.errors import (
    BrokerResponseError,
    NotAdmittedError,
    NotFoundError,
    PermissionDeniedError,
)
from tests.support.users import cluster_with_users


@pytest.fixture(scope="module")
def rights(tmp_path_factory):
    with cluster_with_users(tmp_path_factory.mktemp("users")) as found:
        with Admin(**found.own) as admin:
            admin.create_topic("orders")
        yield found


def test_a_producer_needs_only_permission_on_its_topic(rights):
    """Neither leader discovery nor a delayed send issues a request that is denied."""
    sender = rights.user("sender", ("Topic:orders", "Pub"))
    config = ProducerConfig(attempt_timeout_s=50.0, send_timeout_s=100.0)
    with Producer("p", **sender, config=config) as producer:
        producer.send(Message("orders", b"x"))
        producer.send(Message("orders", b"later"), delay=60)
        silent = rights.cluster.leader()
        rights.cluster.pause(silent)
        began = time.monotonic()
        producer.send(Message("orders", b"y"))
        took_s = time.monotonic() - began
        rights.cluster.mend()
    assert took_s < config.attempt_timeout_s
    assert rights.refusals("sender") == []


def test_a_denied_send_names_the_missing_permission(rights):
    stranger = rights.user("stranger")
    with Producer("p", **stranger) as producer, pytest.raises(PermissionDeniedError) as refused:
        producer.send(Message("orders", b"x"))
    assert "user stranger needs Pub on Topic:orders" in str(refused.value)
    assert isinstance(refused.value, BrokerResponseError)
    assert refused.value.definite


def test_a_denied_message_lookup_is_not_reported_as_not_found(rights):
    with Producer("p", **rights.own) as producer:
        sent = producer.send(Message("orders", b"secret"))
    curious = rights.user("curious", ("Topic:other", "Sub"))
    with Admin(**curious) as admin:
        with pytest.raises(PermissionDeniedError, match="needs Sub on the message's topic"):
            admin.message(sent.offset_message_id)
        with pytest.raises(PermissionDeniedError, match="needs Sub on Topic:orders"):
            admin.message(sent.message_id, "orders")
    with Admin(**rights.own) as admin:
        assert admin.message(sent.offset_message_id).body == b"secret"
        with pytest.raises(NotFoundError):
            admin.message(sent.offset_message_id[:-1] + "0")


CONSUMERS = {
    "push": lambda folder, **who: PushConsumer("g", subscriptions={"orders": "*"}, **who),
    "broadcasting": lambda folder, **who: PushConsumer(
        "g",
        subscriptions={"orders": "*"},
        message_model="broadcasting",
        config=PushConsumerConfig(offset_directory=folder),
        **who,
    ),
    "simple": lambda folder, **who: SimpleConsumer("g", subscriptions={"orders": "*"}, **who),
}


@pytest.mark.parametrize("kind", CONSUMERS)
def test_a_consumer_without_permission_fails_to_start(rights, kind, tmp_path):
    make = partial(CONSUMERS[kind], tmp_path)
    with pytest.raises(PermissionDeniedError, match=f"user {kind} needs Sub on Group:g"):
        make(**rights.user(kind)).start()
    rights.allow(kind, ("Group:g", "Sub"))
    who = rights.known[kind]
    with pytest.raises(PermissionDeniedError, match=f"user {kind} needs Sub on Topic:orders"):
        make(**who).start()
    rights.allow(kind, ("Topic:orders", "Sub"))
    with make(**who):
        pass
    with pytest.raises(NotAdmittedError, match="user or secret are wrong"):
        make(**{**who, "secret_key": "some other secret"}).start()


def test_a_consumer_resumes_when_a_revoked_permission_is_restored(rights, caplog):
    own = rights.own
    who = rights.user("worker", ("Group:w", "Sub"), ("Topic:orders", "Sub"))

    def wait_logged(text):
        deadline = time.monotonic() + 60
        while not any(text in record.getMessage() for record in caplog.records):
            assert time.monotonic() < deadline, f"nothing was logged of {text}"
            time.sleep(0.05)

    with (
        Producer("p", **own) as producer,
        PushConsumer("w", subscriptions={"orders": "*"}, **who) as consumer,
    ):
        assert consumer.wait_assigned(60)
        producer.send(Message("orders", b"1"))
        assert consumer.poll(60).body == b"1"
        for resource, what in (("Topic:orders", "Topic:orders"), ("Group:w", "Group:w")):
            rights.manage(lambda users, name=resource: users.revoke("worker", name))
            producer.send(Message("orders", b"2"))
            wait_logged(f"user worker needs Sub on {what}")
            rights.allow("worker", (resource, "Sub"))
            assert consumer.poll(60).body == b"2"
