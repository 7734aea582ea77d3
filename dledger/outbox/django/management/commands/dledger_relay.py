"""`manage.py dledger_relay`: sends the rows of the outbox."""

from __future__ import annotations

import signal
from argparse import ArgumentParser
from contextlib import suppress
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError

from dledger.errors import DLedgerError
from dledger.outbox.django.store import DjangoStore
from dledger.outbox.relay import Relay


class Command(BaseCommand):
    """The command. The setting `DLEDGER_RELAY` may hold a dict of arguments for `Relay`."""

    help = "Send the messages in the outbox to dledger, until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Define the options."""
        parser.add_argument("--database", default="default", help="The database with the outbox.")
        parser.add_argument("--nameserver", help="host:port. Default: DLEDGER_NAMESERVER.")
        parser.add_argument("--once", action="store_true", help="Exit when no row can be sent.")

    def handle(self, *_args: Any, **options: Any) -> None:
        """Run a relay."""
        arguments = dict(getattr(settings, "DLEDGER_RELAY", {}))
        if options["nameserver"]:
            arguments["nameserver"] = options["nameserver"]
        try:
            relay = Relay(DjangoStore(options["database"]), **arguments)
        except DLedgerError as error:
            raise CommandError(str(error)) from error
        with relay:
            if options["once"]:
                self.stdout.write(f"sent {sum(iter(relay.run_once, 0)):,} messages")
                return
            signal.signal(signal.SIGTERM, signal.default_int_handler)
            with suppress(KeyboardInterrupt):  # another relay repeats an interrupted round
                relay.run()
