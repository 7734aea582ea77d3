"""The Python load: `python -m interop.sites.python_clients python|celery|consumer`.

This is also the app of the Celery worker.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from celery import Celery

from dledger import Message, Producer, PushConsumer, ReceivedMessage
from interop.sites.events import record

TOPIC: Final = "orders"
GROUP: Final = "orders-ordered"
PAUSE_S: Final = 0.1
SENDS_MAX: Final = 9_000  # of each lane, so that a forgotten load ends
_PYTHON_LANES: Final = 8
_CELERY_LANES: Final = 2

_NAMESERVERS: Final = os.environ.get("DLEDGER_NAMESERVER", "").split(";")

app = Celery("sites", broker=";".join(f"dledger://{address}" for address in _NAMESERVERS))
app.conf.update(task_acks_late=True, task_ignore_result=True)


@app.task(name="note")  # type: ignore[untyped-decorator]
def note(name: str) -> None:
    """Record that a task ran."""
    record("consumed", name, group="celery")


def _send_in_lanes(kind: str, lanes: int, send: Callable[[str, int], object]) -> None:
    def run(lane: int) -> None:
        for number in range(SENDS_MAX):
            name = f"{kind}-{lane}-{number}"
            try:
                send(name, lane)
                record("sent", name)
            except Exception as error:
                record("failed", name, why=repr(error))
            time.sleep(PAUSE_S)

    threads = [threading.Thread(target=run, args=(lane,)) for lane in range(lanes)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def _consumed(message: ReceivedMessage) -> None:
    queue = f"{message.broker_name}:{message.queue_id}"
    record("consumed", message.body.decode(), group=GROUP, queue=queue, offset=message.queue_offset)


def main(role: str) -> None:
    """Run one client with its default settings."""
    if role == "python":
        with Producer("orders") as producer:

            def send(name: str, lane: int) -> None:
                producer.send(Message(TOPIC, name.encode()), shard_key=f"key-{lane}")

            _send_in_lanes(role, _PYTHON_LANES, send)
    elif role == "celery":
        _send_in_lanes(role, _CELERY_LANES, lambda name, _: note.apply_async([name], task_id=name))
    else:
        with PushConsumer(
            GROUP, subscriptions={TOPIC: "*"}, consume_from="earliest", ordered=True
        ) as consumer:
            consumer.run(_consumed, concurrency=4)


if __name__ == "__main__":
    main(sys.argv[1])
