"""Background tasks: one that keeps failing is reported until it works again."""

import asyncio
import logging
from types import SimpleNamespace

import pytest

from broker.task_health import FAILING_AFTER, INSTANCE_IDLE_S, TaskHealth
from broker.wiring import watch_syncs
from cli.diagnosis.checks import Observation, diagnose
from dledger.errors import DiskFailureError, DiskFullError, NotLeaderError
from dledger.findings import Level
from tests.support.clocks import ManualClock
from tests.support.virtual_loop import run_virtual


def fail(health, times, error=None):
    for _ in range(times):
        with health.attempt("retention"):
            raise error or DiskFullError("no space")


def test_a_task_is_failing_after_consecutive_failures_until_it_succeeds(caplog):
    health = TaskHealth()
    fail(health, FAILING_AFTER - 1)
    assert health.failing() == {}
    fail(health, 5)
    assert health.failing() == {"retention": "no space"}
    assert sum(record.levelno == logging.WARNING for record in caplog.records) == 1
    with health.attempt("retention"):
        pass
    assert health.failing() == {}
    assert health.failure_counts == {"retention": FAILING_AFTER + 4}


def test_a_run_that_skips_a_bad_item_counts_as_failed():
    health = TaskHealth()
    for _ in range(FAILING_AFTER):
        with health.attempt("retention"):
            health.record_failure("retention", "topic t is unreadable")
    assert health.failing() == {"retention": "topic t is unreadable"}


def test_one_instance_does_not_hide_the_failure_of_another():
    health = TaskHealth()
    for _ in range(FAILING_AFTER):
        health.record_failure("routing", "refused", "queue a")
        health.record_success("routing", "queue b")
    assert health.failing() == {"routing": "queue a: refused"}


def test_an_instance_that_has_ended_is_forgotten():
    clock = ManualClock()
    health = TaskHealth(clock.monotonic)
    for _ in range(FAILING_AFTER):
        health.record_failure("routing", "refused", "queue a")
        health.record_failure("scrub", "unreadable")
    clock.advance(INSTANCE_IDLE_S - 1)
    assert health.failing().keys() == {"routing", "scrub"}
    clock.advance(2)
    assert health.failing().keys() == {"scrub"}


def test_a_lost_leadership_is_no_failure():
    health = TaskHealth()
    fail(health, FAILING_AFTER, NotLeaderError(None, 1))
    assert not health.failure_counts


def test_a_fatal_error_is_not_suppressed():
    with pytest.raises(DiskFailureError):
        fail(TaskHealth(), 1, DiskFailureError("I/O error"))


def test_doctor_names_the_replica_the_task_and_the_error():
    table = {"replicaId": "a-0", "failingTasks": "retention", "failingTask.retention": "no space"}
    findings = diagnose({}, [Observation(group="a", address="x:1", table=table)], {})
    [found] = [each for each in findings if each.check == "tasks"]
    assert found.level is Level.PROBLEM
    assert found.text == "a: the task retention of a-0 keeps failing: no space"


def test_a_sync_that_hangs_is_reported():
    async def main():
        log, health = SimpleNamespace(synced_index=7, last_index=7), TaskHealth()
        watching = asyncio.create_task(watch_syncs(log, health))
        for synced, last, failing in ((7, 7, []), (7, 8, ["log-sync"]), (8, 8, [])):
            log.synced_index, log.last_index = synced, last
            await asyncio.sleep(21)  # virtual time
            assert [*health.failing()] == failing
        watching.cancel()

    run_virtual(main())
