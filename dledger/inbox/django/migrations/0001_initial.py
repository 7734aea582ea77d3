"""Create the inbox table."""

from typing import Any

from django.db import migrations, models


def _set_engine(_apps: Any, editor: Any) -> None:
    if editor.connection.vendor == "mysql":  # the server's default engine may lack transactions
        editor.execute("ALTER TABLE dledger_inbox ENGINE=InnoDB")


class Migration(migrations.Migration):
    """The first version of the table."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="InboxRecord",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("recorded_at_s", models.BigIntegerField(db_index=True)),
            ],
            options={"db_table": "dledger_inbox"},
        ),
        migrations.RunPython(
            _set_engine,
            migrations.RunPython.noop,
            atomic=False,
            hints={"model_name": "inboxrecord"},
        ),
    )
