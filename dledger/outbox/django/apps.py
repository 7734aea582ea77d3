"""The configuration of the Django application."""

from django.apps import AppConfig

import dledger.django_transactions  # noqa: F401 - it must see the first request


class OutboxConfig(AppConfig):
    """The outbox application."""

    name = "dledger.outbox.django"
    label = "dledger_outbox"
    verbose_name = "dledger outbox"
