"""The configuration of the Django application."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    """The outbox application."""

    name = "dledger.outbox.django"
    label = "dledger_outbox"
    verbose_name = "dledger outbox"
