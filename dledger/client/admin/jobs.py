"""The states of a consumer group's jobs, and the controls over them."""

from __future__ import annotations

import datetime
from typing import Literal

import msgspec

from dledger.arguments import checked_methods
from dledger.attributes import PAUSED
from dledger.client.admin.backlogs import Parts, query_leaders
from dledger.client.admin.group_config import change_group
from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode
from dledger.errors import InvalidParameterError
from dledger.message import ReceivedMessage, Rejection
from dledger.remoting.bodies.codec import decode_json
from dledger.remoting.bodies.jobs import PAGE_MAX, JobChange, JobReport, JobsChanged, JobsQuery

Delay = float | datetime.timedelta


@checked_methods
class Jobs:
    """Interface to the jobs of consumer groups, from `AsyncAdmin.jobs`.

    A job is a message of a simple or lite consumer, a Celery task or a Taskiq task. Methods raise
    the same errors as `AsyncAdmin`. Changes need feature level 5, and are durable on return.
    """

    def __init__(self, session: ClientSession) -> None:
        self._session = session

    async def report(
        self,
        group: str,
        state: Literal["", "running", "waiting"] = "",
        *,
        error_id: str = "",
        after: tuple[int, str, int, int] | None = None,
        count_max: int = 50,
    ) -> Parts[JobReport]:
        """Return each broker group's numbers of jobs, errors and recent outcomes.

        Args:
            group: The consumer group.
            state: Also list the jobs in this state.
            error_id: List only the waiting jobs with this `JobError.id`.
            after: List only the jobs after this `Job.position`.
            count_max: The most jobs to list in each broker group, up to 200.
        """
        if state not in ("", "running", "waiting") or not 1 <= count_max <= PAGE_MAX:
            raise InvalidParameterError(
                f"cannot list {count_max} jobs in state {state!r}: pass 1 to {PAGE_MAX}, and "
                "running or waiting"
            )
        query = JobsQuery(state=state, error_id=error_id, after=after, count_max=count_max)
        return await query_leaders(
            self._session,
            RequestCode.GET_JOBS,
            {"group": group},
            lambda body: decode_json(body, JobReport),
            msgspec.json.encode(query),
        )

    async def retry(self, group: str, message: ReceivedMessage) -> bool:
        """Make a job's retry due now. Return False if the job does not wait for one.

        Raises:
            BrokerResponseError: The job is running. Nothing took effect.
        """
        return await self._change_one(group, message, JobChange(action="retry"))

    async def snooze(self, group: str, message: ReceivedMessage, delay: Delay) -> bool:
        """Act like `retry`, but make the retry due after up to 3 days."""
        return await self._change_one(group, message, _snooze(delay))

    async def cancel(self, group: str, message: ReceivedMessage) -> bool:
        """Finish a job without a further attempt. Return False if it is finished already.

        A handler that is running is not interrupted.

        Raises:
            BrokerResponseError: The group has never leased a job of the topic, or the job is in a
                lite topic and neither runs nor waits for a retry. Nothing took effect.
        """
        return await self._change_one(group, message, JobChange(action="cancel"))

    async def retry_all(self, group: str, *, error_id: str = "", topic: str = "") -> int:
        """Retry the waiting jobs now, or those with one error or topic. Return their number.

        After an error, some may have been retried. It is safe to repeat the call.
        """
        return await self._change_all(group, JobChange(action="retry"), error_id, topic)

    async def snooze_all(
        self, group: str, delay: Delay, *, error_id: str = "", topic: str = ""
    ) -> int:
        """Act like `retry_all`, but make the retries due after up to 3 days."""
        return await self._change_all(group, _snooze(delay), error_id, topic)

    async def cancel_all(self, group: str, *, error_id: str = "", topic: str = "") -> int:
        """Act like `retry_all`, but cancel the waiting jobs. That cannot be undone."""
        return await self._change_all(group, JobChange(action="cancel"), error_id, topic)

    async def pause(self, group: str) -> None:
        """Deliver nothing to a group's consumers of any kind. They finish what they have.

        Raises:
            GroupNotFoundError: No broker group has the consumer group.
        """
        for name in await self._session.require_broker_names():  # older ones would ignore it
            await self._session.call_leader(name, RequestCode.GET_JOBS, {"group": group}, b"{}")
        await change_group(self._session, group, {PAUSED: "true"})

    async def resume(self, group: str) -> None:
        """End a `pause`."""
        await change_group(self._session, group, {PAUSED: None})

    async def set_retry_max(self, group: str, retry_max: int) -> None:
        """Set the number of retries before a dead letter; -1 for no limit. Raises like `pause`."""
        await change_group(self._session, group, {}, retry_max=retry_max)

    async def _change_one(self, group: str, message: ReceivedMessage, change: JobChange) -> bool:
        change = msgspec.structs.replace(
            change,
            topic=message.source_topic or message.topic,
            queue_id=message.queue_id,
            offsets=[message.queue_offset],
            message_id=message.offset_message_id,
        )
        return (await change_jobs(self._session, message.broker_name, group, change)).count > 0

    async def _change_all(self, group: str, change: JobChange, error_id: str, topic: str) -> int:
        count = 0
        for name in await self._session.require_broker_names():
            step = msgspec.structs.replace(change, error_id=error_id, topic=topic)
            while True:
                changed = await change_jobs(self._session, name, group, step)
                count += changed.count
                if not changed.before_ms:
                    break
                step = msgspec.structs.replace(step, before_ms=changed.before_ms)
        return count


async def change_jobs(
    session: ClientSession, broker_name: str, group: str, change: JobChange
) -> JobsChanged:
    """Send one CHANGE_JOBS request."""
    code, body = RequestCode.CHANGE_JOBS, msgspec.json.encode(change)
    response = await session.call_leader(broker_name, code, {"group": group}, body)
    return decode_json(response.body, JobsChanged)


def _snooze(delay: Delay) -> JobChange:
    return JobChange(action="snooze", delay_ms=Rejection.of(delay, "", False).delay_ms or 0)
