"""Tests of the lookup of a message by its offset message ID."""

import pytest

from dledger import Admin, AdminConfig, Message, Producer, SessionConfig
from dledger.errors import DLedgerError, NotFoundError
from dledger.testing import LocalCluster


def test_without_a_leader_a_missing_message_is_not_reported_as_absent():
    config = AdminConfig(session=SessionConfig(operation_timeout_s=0.5))
    with LocalCluster() as cluster, Admin(nameserver=cluster.nameserver, config=config) as admin:
        cluster.create_topic("t")
        with Producer(nameserver=cluster.nameserver) as producer:
            later = producer.send(Message("t", b"x")).offset_message_id[:-6] + "FFFFFF"
        with pytest.raises(NotFoundError):
            admin.message(later)
        leader = cluster.leader()
        cluster.kill(next(name for name in cluster.replicas() if name != leader))
        cluster.kill(leader)
        with pytest.raises(DLedgerError) as raised:
            admin.message(later)
        assert not isinstance(raised.value, NotFoundError)
