"""`manage.py dledger_outbox list|retry|drop`: shows and resolves the stuck rows of the outbox."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import Error, connections

from dledger.django_autocommit import autocommit
from dledger.errors import DLedgerError, InvalidParameterError
from dledger.escaping import escape_line
from dledger.outbox import stuck_rows
from dledger.outbox.django.store import DjangoStore


class Command(BaseCommand):
    """The command."""

    help = "List the outbox rows whose last attempt failed, retry them now, or drop them."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Define the options."""
        parser.add_argument("action", choices=["list", "retry", "drop"])
        parser.add_argument("ids", nargs="*", metavar="ID", help="Ids of stuck rows.")
        parser.add_argument("--topic", help="Select the stuck rows of this topic.")
        parser.add_argument("--all", action="store_true", help="Select all stuck rows.")
        parser.add_argument("--count", type=int, default=100, help="List at most this many.")
        parser.add_argument("--database", default="default", help="The database with the outbox.")
        parser.add_argument("--json", action="store_true", help="Print the result as JSON.")
        parser.add_argument("--yes", "--noinput", action="store_true", help="Drop without asking.")

    def handle(self, *_args: Any, **options: Any) -> None:
        """Run the action."""
        try:
            ids = stuck_rows.parse_ids([str(word) for word in options["ids"]])
            with autocommit(options["database"]):
                store = DjangoStore(options["database"])
                if options["action"] == "list":
                    self._list(store, ids, options)
                else:
                    self._change(store, ids, options)
        except (DLedgerError, Error) as error:
            raise CommandError(escape_line(str(error))) from error

    def _list(self, store: DjangoStore, ids: list[int], options: dict[str, Any]) -> None:
        count = options["count"]
        if count < 1:
            raise InvalidParameterError(f"--count {count} is invalid: pass at least 1")
        rows = store.stuck(topic=options["topic"], ids=ids, limit=count + 1)
        if options["json"]:
            self.stdout.write(json.dumps(stuck_rows.to_json(rows[:count])))
        else:
            for row in rows[:count]:
                fields = (f"{name}={value}" for name, value in row._asdict().items())
                self.stdout.write(escape_line(" ".join(fields)))
        if len(rows) > count:
            self.stderr.write(f"more than {count:,} rows are stuck: raise --count to see them")
        self.stderr.write(stuck_rows.backlog_notice(store))

    def _change(self, store: DjangoStore, ids: list[int], options: dict[str, Any]) -> None:
        stuck_rows.check_selection(ids, options["topic"], is_all=options["all"])
        selected = stuck_rows.select(store, ids, options["topic"])
        if options["action"] == "drop":
            found = connections[options["database"]].settings_dict
            name = " at ".join(str(found[key]) for key in ("NAME", "HOST") if found[key])
            self.stderr.write(stuck_rows.drop_notice(name, len(selected)))
        if options["action"] == "retry":
            verb, count = "retried", store.retry(selected)
        elif not selected or options["yes"] or self._confirms(len(selected)):
            verb, count = "dropped", store.drop(selected)
        else:
            raise CommandError("no row was dropped: confirm, or pass --yes")
        self.stdout.write(
            json.dumps({verb: count}) if options["json"] else f"{verb} {count:,} rows"
        )
        if count < len(selected):
            self.stderr.write(stuck_rows.rest_notice(len(selected) - count))

    def _confirms(self, count: int) -> bool:
        self.stderr.write(f"{stuck_rows.drop_prompt(count)} [y/N]: ", ending="")
        self.stderr.flush()
        try:
            return input().strip().lower() in ("y", "yes")
        except EOFError:
            return False
