"""Tests how the topic configuration workload (W7) records a retried write."""

from __future__ import annotations

import asyncio

import pytest

from dledger.codes import RequestCode
from jepsen_tests.history import read_history
from jepsen_tests.workloads import topic_config
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Recorder
from tests.support.fake_cluster import FakeCluster
from tests.support.remoting_peers import run
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time


def test_a_retried_write_is_recorded_once_per_possible_effect(tmp_path, monkeypatch):
    monkeypatch.setattr(topic_config, "TOPICS", 1)
    monkeypatch.setattr(topic_config, "PROCESSES", 1)
    monkeypatch.setattr(topic_config, "_WRITES", 1.0)
    path = tmp_path / "history.jsonl"

    async def main():
        async with FakeCluster() as cluster:
            leader, stopping = cluster.group.replicas[0], asyncio.Event()
            answer = leader._on_update_and_create_topic

            def drop_second_response(connection, command):  # request 1 creates the topic
                if leader.requests.count(RequestCode.UPDATE_AND_CREATE_TOPIC) == 2:
                    connection.abort("scripted")
                else:
                    answer(connection, command)

            leader._on_update_and_create_topic = drop_second_response
            plan = WorkerPlan(
                kind="topic-config",
                index=1,
                host="c1",
                history=str(path),
                nameserver=cluster.nameserver,
                topic="t",
                rate=100,
                timeout_s=10,
            )
            recorder = Recorder(path, 1, {})
            work = asyncio.create_task(topic_config.run_topic_config(plan, recorder, stopping))
            await until(lambda: recorder.counts["config-write-ok"] >= 2)
            stopping.set()
            await work
            recorder.close()

    run(main)
    first, again, second, *_ = read_history(path)
    assert [each.args for each in (first, again, second)] == [[1], [1], [2]]
    assert (again.inv, again.ret, again.status) == (first.inv, first.ret, "ok")
    assert again.process != first.process
