"""Tests of Celery while one of two broker groups is down."""

import pytest
from celery import Celery
from kombu.exceptions import OperationalError

from dledger.testing import LocalCluster
from tests.integration.celery.test_worker import waiting


def test_revoking_reports_the_tasks_that_it_may_have_missed():
    with (
        LocalCluster(replicas=1, groups=2) as cluster,
        Celery(broker=f"dledger://{cluster.nameserver}", set_as_current=False) as app,
    ):
        cluster.create_topic("celery", queue_count=1)
        task_ids = [app.send_task("job", countdown=3600).id for _ in range(8)]
        app.control.revoke("declares the control exchange")
        cluster.stop("broker-b-0")
        with pytest.raises(OperationalError, match=r"broker group broker-b .* revoke them again"):
            app.control.revoke(task_ids)
        cluster.restart()
        app.set_current()
        assert 0 < len(waiting(app)) < len(task_ids)
        app.control.revoke(task_ids)
        assert waiting(app) == []
