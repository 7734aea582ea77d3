"""The outbox table. It has the same columns as that of `dledger.outbox.sqlalchemy`."""

from django.db import models

from dledger.outbox.queries import BY_KEY, BY_STATE
from dledger.outbox.rows import TABLE_NAME


class OutboxMessage(models.Model):
    """A message that waits to be sent. See `dledger.outbox.rows.Row`."""

    id = models.BigAutoField(primary_key=True)
    dedup_id = models.CharField(max_length=256)
    topic = models.CharField(max_length=255)
    shard_key = models.CharField(max_length=255, null=True)
    message = models.BinaryField()
    attempts = models.IntegerField(default=0)
    error = models.TextField(default="")
    held_until_ms = models.BigIntegerField(default=0, db_index=True)

    class Meta:
        """The table's name and indexes."""

        db_table = TABLE_NAME
        indexes = (
            models.Index(fields=BY_STATE, name=f"{TABLE_NAME}_by_state"),
            models.Index(fields=BY_KEY, name=f"{TABLE_NAME}_by_key"),
        )
