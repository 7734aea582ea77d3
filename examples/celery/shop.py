"""A shop's background work with Celery. To move it from Redis, change SHOP_BROKER and nothing else.

export SHOP_BROKER=dledger://127.0.0.1:9876     # before: redis://127.0.0.1:6379/0
celery -A shop worker                           # in one terminal
python shop.py                                  # in another
"""

import os
import random

from celery import Celery, chain

app = Celery("shop", broker=os.environ["SHOP_BROKER"], backend="rpc://")
app.conf.update(
    task_acks_late=True,  # acknowledge a task after it has run
    task_reject_on_worker_lost=True,
    broker_connection_retry_on_startup=True,
    broker_transport_options={"visibility_timeout": 43200},  # needed by Redis, harmless here
)


class CardDeclined(Exception):
    """The bank declined the card. A retry may succeed."""


@app.task(autoretry_for=(CardDeclined,), retry_backoff=True, max_retries=5)
def charge(order, cents):
    if random.random() < 0.2:
        raise CardDeclined(order)
    return {"order": order, "paid": cents}


@app.task
def ship(receipt):
    return f"order {receipt['order']} is paid ({receipt['paid'] / 100:.2f}) and on its way"


@app.task
def remind(order):
    print(f"mail: order {order} is not paid yet")


def buy(order, cents):
    """Place an order and wait for the result."""
    # The delayed task waits in the broker, not in a worker, and revoking it deletes it.
    reminder = remind.apply_async((order,), countdown=24 * 3600)
    outcome = chain(charge.s(order, cents), ship.s())().get(timeout=60)
    reminder.revoke()
    return outcome


if __name__ == "__main__":
    for number in range(1, 4):
        print(buy(number, 1999 * number))
