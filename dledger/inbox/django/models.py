"""The inbox table. It has the same columns as that of `dledger.inbox.sqlalchemy`."""

from django.db import models

from dledger.inbox.identity import ID_LENGTH
from dledger.inbox.table import TABLE_NAME


class InboxRecord(models.Model):
    """The record of a message that a handler has processed. See `dledger.inbox.table`."""

    id = models.CharField(primary_key=True, max_length=ID_LENGTH)
    recorded_at_s = models.BigIntegerField(db_index=True)

    class Meta:
        """The table's name."""

        db_table = TABLE_NAME
