"""Celery workers that run in the test process."""

from functools import partial

from celery import signals
from celery.contrib.testing.worker import start_worker

start_worker = partial(start_worker, pool="solo", perform_ping_check=False, shutdown_timeout=60)


@signals.setup_logging.connect
def _leave_logging(**_):
    """Keep Celery from permanently changing the root logger's level and handlers."""
