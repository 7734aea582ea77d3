"""Test data: messages that remain unconsumed, each for a different reason."""

import json
from contextlib import ExitStack
from types import MappingProxyType

from dledger import Admin, ConsumeFrom, Message, Producer, PushConsumer, SimpleConsumer

DAY_S = 86_400
TIMEOUT_S = 60.0
ORDER = {"order": 4711, "customer": "Ada Lovelace", "total": "59.90", "items": ["lamp", "bulb"]}
TOPICS = ("invoices", "parcels", "shipments", "mails", "payments", "orders", "reminders")
# Message key -> (stuck consumer group, fragment of the reason shown).
CAUSES = MappingProxyType(
    {
        "invoice-7": ("billing", "no member of the group is online"),
        "parcel-3": ("warehouse", "being processed since"),
        "shipment-8": ("packing", "given to somebody else at"),
        "mail-5": ("mailer", "comes again at"),
        "payment-2": ("refunds", "among the dead letters since"),
        "order-us": ("europe", "left out: the group wants eu only"),
    }
)


class Stuck:
    """Context manager that keeps the messages stuck until it exits."""

    def __init__(self, nameserver):
        self._nameserver = nameserver
        self._held = ExitStack()

    def __enter__(self):
        with Admin(nameserver=self._nameserver) as admin:
            for topic in TOPICS:
                admin.create_topic(topic, queue_count=2)
        self._send([("invoices", "invoice-1", "")])
        with self._member("billing", "invoices") as billing:
            taken(billing)
            taken(billing, 1.0)  # acknowledges the first message
        warehouse = self._join("warehouse", "parcels")
        mailer = self._join("mailer", "mails")
        refunds = self._join("refunds", "payments")
        europe = self._join("europe", "orders", "eu")
        self._send(
            [
                ("invoices", "invoice-7", ""),
                ("parcels", "parcel-3", ""),
                ("shipments", "shipment-8", ""),
                ("mails", "mail-5", ""),
                ("payments", "payment-2", ""),
                ("orders", "order-us", "us"),
                ("orders", "order-eu", "eu"),
                ("reminders", "reminder-1", ""),
            ]
        )
        taken(warehouse)  # never acknowledged
        taken(mailer).nack(delay=1500, reason="the mail server does not answer")
        taken(refunds).nack(dead_letter=True, reason="the card has expired")
        for member in (mailer, refunds):
            taken(member, 0.5)  # the next poll completes the previous message
        taken(europe)
        taken(europe, 1.0)
        packing = self._held.enter_context(
            SimpleConsumer(
                "packing",
                subscriptions={"shipments": "*"},
                nameserver=self._nameserver,
                consume_from=ConsumeFrom.EARLIEST,
            )
        )
        assert packing.receive(1, invisible_s=900.0, wait_s=TIMEOUT_S)
        return self

    def __exit__(self, *_error):
        self._held.close()

    def _member(self, group, topic, tags="*"):
        return PushConsumer(
            group,
            subscriptions={topic: tags},
            nameserver=self._nameserver,
            consume_from=ConsumeFrom.EARLIEST,
        )

    def _join(self, group, topic, tags="*"):
        return self._held.enter_context(self._member(group, topic, tags))

    def _send(self, messages):
        body = json.dumps(ORDER).encode()
        with Producer("shop", nameserver=self._nameserver) as producer:
            for topic, key, tag in messages:
                delay = DAY_S if topic == "reminders" else None
                producer.send(Message(topic, body, keys=[key], tags=tag), delay=delay)


def taken(consumer, timeout_s=TIMEOUT_S):
    """Return a consumer's next message."""
    message = consumer.poll(timeout_s)
    assert message is not None or timeout_s < TIMEOUT_S
    return message
