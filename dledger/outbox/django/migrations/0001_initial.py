"""Create the outbox table."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """The first version of the table."""

    initial = True
    operations = (
        migrations.CreateModel(
            name="OutboxMessage",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("dedup_id", models.CharField(max_length=256)),
                ("topic", models.CharField(max_length=255)),
                ("shard_key", models.CharField(max_length=255, null=True)),
                ("message", models.BinaryField()),
                ("attempts", models.IntegerField(default=0)),
                ("error", models.TextField(default="")),
                ("held_until_ms", models.BigIntegerField(db_index=True, default=0)),
            ],
            options={"db_table": "dledger_outbox"},
        ),
    )
