"""The configuration of the Django application."""

from django.apps import AppConfig


class InboxConfig(AppConfig):
    """The inbox application."""

    name = "dledger.inbox.django"
    label = "dledger_inbox"
    verbose_name = "dledger inbox"
