"""Tests for blocking client methods that wrap their async counterparts."""

import pytest

from dledger import Admin, Message, Producer, TransactionProducer, TransactionState
from dledger.errors import BrokerResponseError, TooLateToRecallError
from dledger.testing import LocalCluster


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as running:
        running.create_topic("t", queue_count=1)
        yield running


def test_a_transaction_producer_sends_ordinary_messages_too(cluster):
    def commit(*_):
        return TransactionState.COMMIT

    place = {"nameserver": cluster.nameserver}
    called = []
    with TransactionProducer("bookings", checker=commit, **place) as producer:
        assert producer.send(Message("t", b"in one"), commit).is_ended
        assert producer.producer is producer.producer
        with producer.producer as plain:
            plain.submit(Message("t", b"without")).add_done_callback(called.append)
        assert len(called) == 1
        assert producer.producer.send(Message("t", b"again")).queue_offset == 2
        assert len(producer.queues("t")) == 1


def test_a_message_is_recalled_once(cluster):
    with Producer(nameserver=cluster.nameserver) as producer:
        handle = producer.send(Message("t", b"later"), delay=600).recall_handle
        producer.recall(handle)
        with pytest.raises(TooLateToRecallError) as caught:
            producer.recall(handle)
    assert isinstance(caught.value, BrokerResponseError)
    assert (caught.value.code, caught.value.definite) == (22, True)


def test_users_are_listed(cluster):
    with Admin(nameserver=cluster.nameserver) as admin:
        assert admin.users().list() == []
