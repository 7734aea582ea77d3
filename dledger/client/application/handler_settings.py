"""Application of the handlers' settings to their topics and consumer groups."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from typing import Final

from dledger.attributes import KEEP_UNTIL_CONSUMED, RESERVE_HOURS, RETENTION_MS
from dledger.client.admin.client import AsyncAdmin
from dledger.client.retry import backoff_s
from dledger.client.tasks import TaskSet
from dledger.errors import (
    DLedgerError,
    GroupNotFoundError,
    NotAdmittedError,
    PermissionDeniedError,
    RouteNotFoundError,
    TopicNotFoundError,
)
from dledger.model import GroupConfig
from dledger.runtime.lifecycle import AsyncLifetime

logger = logging.getLogger(__name__)

_RETENTION_SETTINGS: Final = frozenset({KEEP_UNTIL_CONSUMED, RESERVE_HOURS, RETENTION_MS})
_START_S: Final = 3.0
_TOPIC_PAUSE_S: Final = 30.0
_LIMIT_PAUSE_S: Final = 0.25  # after an outage, the limit must apply before the first retry


class HandlerSettings(AsyncLifetime):
    """Applies each setting once, as soon as the cluster responds. It starts and closes its admin.

    Args:
        kept_topics: The topics to keep until consumed, unless they have a retention of their own.
        retry_limits: The `retry_max` of consumer groups.
    """

    def __init__(
        self, kept_topics: Collection[str], retry_limits: Mapping[str, int], admin: AsyncAdmin
    ) -> None:
        self._kept_topics, self._retry_limits, self._admin = kept_topics, retry_limits, admin
        self._tasks = TaskSet()

    async def start(self) -> None:
        """Wait briefly for the retry limits, so that they apply to the first job.

        Raises:
            NotAdmittedError, PermissionDeniedError: The user may not set a retry limit.
        """
        await self._admin.start()
        for topic in self._kept_topics:
            keeping = _repeat(partial(self._keep, topic), topic, _TOPIC_PAUSE_S)
            self._tasks.spawn(keeping, f"keep topic {topic}")
        limits = [
            self._tasks.spawn(
                _repeat(partial(self._limit_retries, group, retry_max), group, _LIMIT_PAUSE_S),
                f"set retry_max of {group}",
            )
            for group, retry_max in self._retry_limits.items()
        ]
        try:
            for task in (await asyncio.wait(limits, timeout=_START_S))[0] if limits else ():
                task.result()
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """Give up the settings that are not applied yet."""
        await asyncio.gather(*self._tasks.cancel(), return_exceptions=True)
        await self._admin.close()

    async def _keep(self, topic: str) -> None:
        try:
            configs = (await self._admin.topic(topic)).values()
            if all(_RETENTION_SETTINGS.isdisjoint(each.attributes) for each in configs):
                await self._admin.retention().set(topic, keep_until_consumed=True)
                logger.info("a handler's topic is now kept until consumed: topic=%s", topic)
        except PermissionDeniedError as error:
            logger.warning(
                "retention may delete jobs that have not started; run `dledger topic update %s "
                "--keep-until-consumed`, or pass keep_until_consumed=False: error=%s",
                *(topic, error),
            )

    async def _limit_retries(self, group: str, retry_max: int) -> None:
        try:
            await self._admin.jobs().set_retry_max(group, retry_max)
        except GroupNotFoundError:
            await self._admin.create_group(GroupConfig(name=group, retry_max=retry_max))
            await self._admin.jobs().set_retry_max(group, retry_max)  # raises if any is down


async def _repeat(apply: Callable[[], Awaitable[None]], name: str, pause_max_s: float) -> None:
    """Call `apply` until it succeeds or is not permitted."""
    reported: type[DLedgerError] | None = None
    for failures in itertools.count(1):
        try:
            await apply()
        except NotAdmittedError, PermissionDeniedError:
            raise
        except DLedgerError as error:
            is_missing = isinstance(error, RouteNotFoundError | TopicNotFoundError)
            if not is_missing and type(error) is not reported:  # the consumer reports its topic
                text = "cannot apply a handler's settings yet, retrying: name=%s error=%s"
                logger.warning(text, name, error)
                reported = type(error)
        else:
            return
        await asyncio.sleep(backoff_s(failures, 0.5, pause_max_s))
