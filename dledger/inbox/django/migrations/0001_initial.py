"""Create the inbox table."""

from django.db import migrations, models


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
    )
