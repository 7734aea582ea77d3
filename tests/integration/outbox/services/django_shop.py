"""A replica of a Django service. Takes a socket to listen on, and a database as JSON.

It takes orders, relays them, and books the orders of the FastAPI service.
"""

import contextlib
import json
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import uvicorn
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.management import call_command
from django.db import DatabaseError, connection, transaction
from django.http import HttpResponse
from django.urls import path

from dledger import Message, PushConsumer, PushConsumerConfig
from dledger.inbox import django as inbox
from dledger.outbox import Relay
from dledger.outbox import django as outbox
from dledger.outbox.django.store import DjangoStore

settings.configure(
    DATABASES={"default": json.loads(sys.argv[2]) | {"ATOMIC_REQUESTS": True}},
    INSTALLED_APPS=["dledger.inbox.django", "dledger.outbox.django"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["shop"],
)
application = get_asgi_application()
call_command("migrate", verbosity=0)


def select(expression, *parameters):
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {expression}", parameters)
        return cursor.fetchone()[0]


def book(message):
    with inbox.atomic(message) as is_new:
        if is_new:
            select("book(%s)", int(message.body))
            with contextlib.suppress(DatabaseError):  # a mistake that must lose nothing
                select("contend()")


def order(request, number):
    if select("place(%s)", number):
        outbox.add(Message("django", b"%d" % number), shard_key=str(number % 10))
        select("contend()")
    if "decline" in request.GET:
        transaction.set_rollback(True)
        return HttpResponse(status=402)
    return HttpResponse()


urlpatterns = [path("orders/<int:number>", order)]
signal.signal(signal.SIGTERM, signal.default_int_handler)  # uvicorn raises it again when it ends
reading = {
    "consume_from": "earliest",
    "config": PushConsumerConfig(failed_messages="local", redelivery_min_s=0.1),
}
with (
    ThreadPoolExecutor() as pool,
    Relay(DjangoStore(), hold_s=1) as relay,
    PushConsumer("django", subscriptions={"fastapi": "*"}, **reading) as consumer,
):
    pool.submit(relay.run)
    pool.submit(consumer.run, book, concurrency=3)
    uvicorn.run(application, uds=sys.argv[1], log_level="error", lifespan="off")
