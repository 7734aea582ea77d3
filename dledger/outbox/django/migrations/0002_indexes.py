"""Add the indexes that keep a poll cheap, and make MySQL compare topics and keys exactly."""

from typing import Any

from django.db import migrations, models

from dledger.outbox.queries import exact_collation_sql


def _set_collation(_apps: Any, editor: Any) -> None:
    if editor.connection.vendor == "mysql":
        is_mariadb = editor.connection.mysql_is_mariadb
        editor.execute(exact_collation_sql("dledger_outbox", is_mariadb=is_mariadb))


class Migration(migrations.Migration):
    """No column is added, so older applications and relays keep working."""

    dependencies = (("dledger_outbox", "0001_initial"),)
    operations = (
        migrations.RunPython(
            _set_collation,
            migrations.RunPython.noop,
            atomic=False,
            hints={"model_name": "outboxmessage"},
        ),
        migrations.AddIndex(
            "OutboxMessage",
            models.Index(
                fields=["held_until_ms", "topic", "shard_key", "id"], name="dledger_outbox_by_state"
            ),
        ),
        migrations.AddIndex(
            "OutboxMessage",
            models.Index(fields=["topic", "shard_key", "id"], name="dledger_outbox_by_key"),
        ),
    )
