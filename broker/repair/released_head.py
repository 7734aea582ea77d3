"""Removal of damaged records that retention has released, from a segment that is still needed."""

from __future__ import annotations

import logging

from broker.disk.maintenance_thread import Maintenance
from broker.disk.snapshot_scheduler import Snapshotter
from store.log.commit_log import CommitLog
from store.log.raw_records import RecordId

logger = logging.getLogger(__name__)


async def remove_released_head(
    log: CommitLog, snapshotter: Snapshotter, maintenance: Maintenance, first: RecordId
) -> None:
    """Make an intact record of the oldest segment the first of the log.

    Nothing changes if the segment is deleted or truncated meanwhile.

    Raises:
        DiskFullError: There is no space for a snapshot or a new segment.
        OSError: The copy failed.
        DiskFailureError: The log has failed permanently.
    """
    # After a crash, the state is rebuilt from the newest snapshot and the log after it.
    await snapshotter.covering(first.index)
    if (deletion := await log.detach_head(first, maintenance.run)) is not None:
        await maintenance.run(deletion.run)
        logger.warning(
            "deleted a damaged part of the commit log that retention has released; "
            "check this disk: offset_min=%d",
            first.offset,
        )
