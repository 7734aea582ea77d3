"""Checks of `inbox.atomic` with messages that a lite consumer gives back. Takes a nameserver."""

import contextlib
import sys

import django
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import transaction

from dledger import LiteConsumer, Message, Producer
from dledger.errors import DLedgerError, InvalidParameterError, ReceiptHandleError
from dledger.inbox import django as inbox

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["dledger.inbox.django"],
)
django.setup()
call_command("migrate", verbosity=0)
rows = django.apps.apps.get_model("dledger_inbox", "InboxRecord").objects

with Producer(nameserver=sys.argv[1]) as producer:
    producer.send(Message("back_django", b"pay").with_lite_topic("alice"))

with LiteConsumer("bank", "back_django", lite_topics="*", nameserver=sys.argv[1]) as consumer:
    # The work is rolled back, so an acknowledgement would lose the message.
    for give_back in (consumer.suspend, consumer.change_invisible_duration):
        [message] = consumer.receive()
        with inbox.atomic(message, scope="bank") as is_new:
            assert is_new
            give_back(message, 0)
        for acknowledge in (consumer.ack, lambda message: consumer.ack_and_send(message, [])):
            with pytest.raises(ReceiptHandleError, match="rolled its work back"):
                acknowledge(message)
        assert isinstance(consumer.ack_all([message])[0], ReceiptHandleError)

    [message] = consumer.receive()
    with (
        pytest.raises(InvalidParameterError, match="ack_and_send"),
        inbox.atomic(message, scope="bank"),
        pytest.raises(DLedgerError),
    ):
        consumer.ack_and_send(message, Message("no such name!", b""))
    consumer.suspend(message, 0)

    [message] = consumer.receive()
    consumer.suspend(message, 0)
    with inbox.atomic(message, scope="bank"):
        pass
    assert rows.count() == 0

    [message] = consumer.receive()
    with inbox.atomic(message, scope="bank") as is_new:
        assert is_new
        consumer.reject(message)
    consumer.ack(message)
assert rows.count() == 0

with Producer(nameserver=sys.argv[1]) as producer:
    for name in "abcdefghi":
        producer.send(Message("back_django", b"pay").with_lite_topic(name))


def handle_nested(consumer, batch, position):
    with contextlib.ExitStack() as stack:
        for message in batch:
            stack.enter_context(inbox.atomic(message, scope="bank"))
        consumer.suspend(batch[position], 600)


with LiteConsumer("bank", "back_django", lite_topics="*", nameserver=sys.argv[1]) as consumer:
    batch = []
    while len(batch) < 9:
        batch += consumer.receive(9)
    with pytest.raises(InvalidParameterError, match="nested"):
        handle_nested(consumer, batch[:3], 0)
    with pytest.raises(InvalidParameterError, match="nested"):
        handle_nested(consumer, batch[1:4], 2)
    with (  # a handler that catches the error does not commit either
        pytest.raises(InvalidParameterError, match="nested"),
        inbox.atomic(batch[4], scope="bank"),
        contextlib.suppress(InvalidParameterError),
    ):
        handle_nested(consumer, batch[5:7], 0)
    with (  # it was given back before its block
        pytest.raises(InvalidParameterError, match="nested"),
        inbox.atomic(batch[7], scope="bank"),
        inbox.atomic(batch[0], scope="bank"),
    ):
        pass
    assert rows.count() == 0
    with inbox.atomic(batch[7], scope="bank"):  # the error's remedy
        consumer.suspend(batch[8], 600)
        with inbox.atomic(batch[1], scope="bank"):
            pass
assert rows.count() == 2

transaction.set_autocommit(False)
for outer in (contextlib.nullcontext(), transaction.atomic()):
    with (
        pytest.raises(InvalidParameterError, match="autocommit is off"),
        outer,
        inbox.atomic(batch[2], scope="bank"),
    ):
        pass
