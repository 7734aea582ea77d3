"""Tests for the permissions that Celery producers and workers require."""

import kombu
import pytest

import dledger.celery  # noqa: F401 - a bare kombu.Connection does not load entry points
from dledger import Admin
from tests.support.users import cluster_with_users

QUEUE = kombu.Queue("celery", kombu.Exchange("celery"), "celery")


def connection(user):
    name, secret, nameserver = user["access_key"], user["secret_key"], user["nameserver"]
    return kombu.Connection(f"dledger://{name}:{secret}@{nameserver}")


def test_producers_need_topic_permission_and_workers_also_group_permission(tmp_path):
    got = []
    with cluster_with_users(tmp_path, replicas=1) as rights:
        with Admin(**rights.own) as admin:
            admin.create_topic("celery")
        web = rights.user("web", ("Topic:celery", "Pub"))
        worker = rights.user("worker", ("Topic:celery", "Sub"), ("Group:celery", "Sub"))
        with connection(web) as sending:
            sending.Producer().publish({"task": 1}, routing_key="celery", declare=[QUEUE])
        with connection(worker) as working:
            consumer = working.Consumer([QUEUE], callbacks=[lambda body, _: got.append(body)])
            with consumer:
                working.drain_events(timeout=100)
            consumer.recover(requeue=True)
        assert got == [{"task": 1}]
        assert rights.refusals("web") == rights.refusals("worker") == []
        with connection(web) as curious:
            consumer = curious.Consumer([QUEUE], callbacks=[print])
            with pytest.raises(curious.channel_errors, match="user web needs Sub on Group:celery"):
                consumer.consume()
