"""`manage.py dledger_relay`: sends the rows of the outbox."""

from __future__ import annotations

import signal
from argparse import ArgumentParser
from contextlib import suppress
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from prometheus_client import CollectorRegistry, start_http_server

from dledger.django_autocommit import autocommit
from dledger.errors import DLedgerError
from dledger.net.addresses import split_address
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
        parser.add_argument(
            "--metrics", metavar="HOST:PORT", help="Serve Prometheus metrics at this address."
        )

    def handle(self, *_args: Any, **options: Any) -> None:
        """Run a relay."""
        with autocommit(options["database"]):
            self._relay(options)

    def _relay(self, options: dict[str, Any]) -> None:
        arguments = dict(getattr(settings, "DLEDGER_RELAY", {}))
        if options["nameserver"]:
            arguments["nameserver"] = options["nameserver"]
        if options["metrics"]:
            arguments["registry"] = _serve_metrics(options["metrics"])
        try:
            relay = Relay(DjangoStore(options["database"]), **arguments)
        except DLedgerError as error:
            raise CommandError(str(error)) from error
        with relay:
            if options["once"]:
                self.stdout.write(f"sent {relay.drain():,} messages")
                return
            signal.signal(signal.SIGTERM, signal.default_int_handler)
            with suppress(KeyboardInterrupt):  # another relay repeats an interrupted round
                relay.run()


def _serve_metrics(address: str) -> CollectorRegistry:
    """Serve a new registry until the process ends, and return it."""
    host_port = split_address(address)
    if host_port is None:
        raise CommandError(f"--metrics {address!r} is invalid: pass HOST:PORT, as in 0.0.0.0:9464")
    registry = CollectorRegistry()
    try:
        start_http_server(host_port[1], host_port[0], registry)
    except OSError as error:
        raise CommandError(f"cannot serve metrics at {address}: {error}") from error
    return registry
