"""The task for `interop/celery/kills.py`, which records each of its runs."""

import os
import time

from celery import Celery

# By default, Redis redelivers a dead worker's tasks only after an hour, and the RabbitMQ client
# does not use publisher confirms.
OPTIONS = {"redis": {"visibility_timeout": 60}, "amqp": {"confirm_publish": True}}

URL = os.environ["KILLS_BROKER"]
app = Celery("numbered", broker=URL)
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    task_ignore_result=True,
    broker_connection_retry_on_startup=True,
    worker_prefetch_multiplier=2,
    broker_transport_options=OPTIONS.get(URL.partition(":")[0], {}),
)


@app.task  # type: ignore[untyped-decorator]
def note(number: int, due: float) -> None:
    """Append the task's number and delay to the result file."""
    line = f"{number} {time.time() - due:.3f}\n".encode()
    file = os.open(os.environ["KILLS_FILE"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    try:
        os.write(file, line)
    finally:
        os.close(file)
