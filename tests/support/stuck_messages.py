"""Test data: messages that remain unconsumed, each for a different reason."""

import json
from contextlib import ExitStack
from types import MappingProxyType

from celery import Celery

from dledger import (
    Admin,
    ConsumeFrom,
    Message,
    Producer,
    PushConsumer,
    SimpleConsumer,
    Sql,
    TransactionProducer,
    TransactionState,
)
from dledger.client.admin.dead_letters import ReplayTarget
from dledger.client.config import PushConsumerConfig
from tests.support.waiting import wait_until

DAY_S = 86_400
TIMEOUT_S = 60.0
CONFIG = PushConsumerConfig(commit_interval_s=0.1, drain_timeout_s=0.1)
ORDER = {"order": 4711, "customer": "Ada Lovelace", "total": "59.90", "items": ["lamp", "bulb"]}
# Message key -> (links to follow from the start page, fragment of the reason shown there).
CAUSES = MappingProxyType(
    {
        "invoice-7": (("billing",), "no consumer of the group is online"),
        "parcel-3": (("warehouse",), "In flight"),
        "shipment-8": (("packing",), "not acknowledged; its lease ends at"),
        "mail-5": (("mailer", "mail-5"), "failed once with the mail server does not answer"),
        "payment-2": (("refunds", "payment-2"), "moved to the dead letters at"),
        "order-us": (("Topics", "orders", "order-us"), "the group subscribed to eu"),
        "signup-1": (("Topics", "signups", "signup-1"), "never delivered: the group started after"),
        "transfer-4": (("Topics", "transfers", "transfer-4"), "SQL filter ammount > 100"),
        "review-6": (("Topics", "reviews", "review-6"), "skipped: the offset was reset"),
        "coupon-9": (("discounts", "coupon-9"), "replayed from the dead letters at"),
    }
)
TOPICS = {
    "invoice-7": "invoices", "parcel-3": "parcels", "shipment-8": "shipments", "mail-5": "mails",
    "payment-2": "payments", "order-us": "orders", "transfer-4": "transfers", "review-6": "reviews",
    "coupon-9": "coupons", "reminder-1": "reminders",
}  # fmt: skip


class Stuck:
    """Context manager that keeps the messages stuck until it exits."""

    def __init__(self, nameserver):
        self._nameserver = nameserver
        self._held = ExitStack()

    def __enter__(self):
        with self._held:
            self.admin = self._held.enter_context(Admin(nameserver=self._nameserver))
            self._producer = self._held.enter_context(Producer("shop", nameserver=self._nameserver))
            for topic in (*TOPICS.values(), "signups"):
                self.admin.create_topic(topic, queue_count=2)
            self._consume()
            self._leave_pending()
            self._held = self._held.pop_all()
        return self

    def __exit__(self, *_error):
        self._held.close()

    def join(self, group, topic, expression="*", **options):
        """Start a push consumer that lasts as long as this context."""
        return self._held.enter_context(self._member(group, topic, expression, **options))

    def send(self, topic, key, tag="", **options):
        """Send an order with a key."""
        body = json.dumps(ORDER).encode()
        message = Message(topic, body, keys=[key], tags=tag, properties={"amount": "500"})
        return self._producer.send(message, **options)

    def _consume(self):
        self.send("signups", "signup-1")
        self.send("invoices", "invoice-1")
        with self._member("billing", "invoices") as billing:
            taken(billing)
            billing.commit()
        self.join("welcome", "signups", consume_from=ConsumeFrom.LATEST)
        warehouse, mailer = self.join("warehouse", "parcels"), self.join("mailer", "mails")
        refunds, discounts = self.join("refunds", "payments"), self.join("discounts", "coupons")
        europe = self.join("europe", "orders", "eu")
        self.join("fraud-check", "transfers", Sql("ammount > 100"))
        for key, topic in TOPICS.items():
            delay = DAY_S if topic == "reminders" else None
            self.send(topic, key, "us" if topic == "orders" else "", delay=delay, queue=0)
        self.send("orders", "order-eu", "eu", queue=0)
        self.admin.reset_offsets("moderation", "reviews", ConsumeFrom.LATEST)
        taken(warehouse)  # never acknowledged
        taken(mailer).nack(delay=1500, reason="the mail server does not answer")
        taken(refunds).nack(dead_letter=True, reason="the card has expired")
        taken(discounts).nack(dead_letter=True, reason="the coupon service is down")
        taken(europe)
        for member in (mailer, refunds, discounts, europe):
            member.commit()
        letters = self.admin.dead_letters()
        [queue] = wait_until(lambda: [q for q in letters.queues("discounts") if q.count])
        letters.replay(next(letters.read(queue)), ReplayTarget.GROUP)
        taken(discounts)
        discounts.commit()
        packing = SimpleConsumer(
            "packing",
            subscriptions={"shipments": "*"},
            nameserver=self._nameserver,
            consume_from=ConsumeFrom.EARLIEST,
        )
        assert self._held.enter_context(packing).receive(1, invisible_s=900.0, wait_s=TIMEOUT_S)

    def _leave_pending(self):
        """Leave a task without a worker, and a transaction open."""
        with Celery(broker=f"dledger://{self._nameserver}", set_as_current=False) as app:
            app.send_task(
                "shop.render_invoice", args=[4711], kwargs={"language": "de"}, queue="pdf"
            )

        def undecided(*_arguments):
            return TransactionState.UNKNOWN

        checkout = TransactionProducer("checkout", checker=undecided, nameserver=self._nameserver)
        self._held.enter_context(checkout).send(
            Message("orders", b"{}", keys=["order-open"]), undecided
        )

    def _member(self, group, topic, expression="*", **options):
        options = {"consume_from": ConsumeFrom.EARLIEST, "config": CONFIG, **options}
        subscriptions = {topic: expression}
        return PushConsumer(
            group, subscriptions=subscriptions, nameserver=self._nameserver, **options
        )


def taken(consumer):
    """Return a consumer's next message."""
    message = consumer.poll(TIMEOUT_S)
    assert message is not None
    return message
