"""`manage.py dledger_clean_inbox`: deletes the old rows of the inbox."""

from __future__ import annotations

import datetime
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from dledger.django_autocommit import autocommit
from dledger.inbox.django import clean_up

_DAYS_MAX = 36_500


class Command(BaseCommand):
    """The command."""

    help = "Delete old rows of the inbox. Their messages count as new if they are delivered again."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Define the options."""
        parser.add_argument("--days", type=int, required=True, help="Keep rows for this long.")
        parser.add_argument("--database", default="default", help="The database with the inbox.")

    def handle(self, *_args: Any, days: int, database: str, **_options: Any) -> None:
        """Delete the rows."""
        if not 1 <= days <= _DAYS_MAX:
            raise CommandError(f"--days {days} is invalid: pass a number from 1 to {_DAYS_MAX}")
        with autocommit(database):
            count = clean_up(older_than=datetime.timedelta(days=days), using=database)
        self.stdout.write(f"deleted {count:,} rows")
