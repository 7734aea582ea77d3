"""Who may list and release the consumer groups that a topic waits for, or narrow a filter."""

import pytest

from dledger import Admin
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError
from dledger.remoting.headers import QueryTopicConsumersHeader
from tests.support.users import cluster_with_users


def test_a_release_needs_delete_on_the_group_and_is_audited(tmp_path):
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as owner:
        rights.user("ann", ("Topic:orders", "All"), ("Group:shop", "All"))
        rights.user("ben", ("Topic:orders", "All"), ("Group:shop", "Sub"))
        rights.user("eve", ("Topic:bills", "All"), ("Group:shop", "All"))
        owner.create_topic("orders", queue_count=1)
        for group in ("shop", "hidden"):
            owner.set_committed(group, owner.queues("orders")[0], 0)
        for user, group in (("ann", "hidden"), ("ben", "shop"), ("eve", "shop")):
            with Admin(**rights.known[user]) as admin, pytest.raises(DLedgerError, match=user):
                admin.retention().release("orders", group)
        assert owner.retention().waiting_for("orders") == {"broker-a": ["hidden", "shop"]}
        with Admin(**rights.known["ann"]) as ann:
            assert ann.retention().waiting_for("orders") == {"broker-a": ["shop"]}
            rights.audit.clear()
            assert ann.retention().release("orders", "shop")
            [line] = [line for line in rights.audit if "allowed: user=ann " in line]
            assert all(word in line for word in ("RELEASE_TOPIC", "shop", "orders"))
            header = QueryTopicConsumersHeader(topic="orders")
            for code in (Code.ADD_TOPIC_GROUPS, Code.EXCHANGE_FACTS):
                with pytest.raises(DLedgerError, match="ann"):
                    ann._loop.run(ann._inner._session.call_leader("broker-a", code, header))
        assert owner.retention().waiting_for("orders") == {"broker-a": ["hidden"]}


def test_narrowing_a_filter_needs_update_on_the_group_and_is_audited(tmp_path):
    with cluster_with_users(tmp_path, replicas=1) as rights, Admin(**rights.own) as owner:
        rights.user("ann", ("Topic:orders", "All"), ("Group:shop", "All"))
        rights.user("ben", ("Topic:orders", "All"), ("Group:shop", "Sub"))
        owner.create_topic("orders", queue_count=1)
        with Admin(**rights.known["ann"]) as ann, Admin(**rights.known["ben"]) as ben:
            ann.set_group_filter("shop", "orders", "paid")
            assert any("user=ann " in line and "SET_GROUP_FILTER" in line for line in rights.audit)
            with pytest.raises(DLedgerError, match="ben"):
                ben.set_group_filter("shop", "orders", "sent")
            assert ben.group_filter("shop", "orders") == ["paid"]
