"""The message page: content, position and the state in each consumer group."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from starlette.requests import Request
from starlette.responses import Response

from broker.system_topics import is_system_group
from cli.diagnosis.outcomes import explain_message, find_message
from cli.diagnosis.passed_messages import is_copy
from cli.web import bodies
from cli.web.context import REFRESH, Console
from cli.web.listing import Listing
from cli.web.sessions import Session
from dledger.client.admin.dead_letters import dead_letter
from dledger.errors import InvalidParameterError, NotFoundError
from dledger.message import RESERVED_PROPERTIES
from dledger.model import MessageQueue

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.message import ReceivedMessage

GROUPS_SHOWN: Final = 20


async def message(console: Console, request: Request, session: Session) -> Response:
    """Render the message identified by an id, or by queue and offset."""
    admin = session.viewer.admin
    found = await find(admin, request)
    names = await session.viewer.consumers_of(found.topic, is_refresh=REFRESH in request.headers)
    groups = Listing(
        [name for name in names if not is_system_group(name)],
        request.url.path,
        request.query_params,
        text=str,
        columns={"name": str},
        size=GROUPS_SHOWN,
    )
    explanation, outcomes, waiting = await explain_message(admin, found, groups.rows)
    return console.render(
        "message.html",
        request,
        session,
        explanation=explanation,
        groups=groups,
        outcomes=outcomes,
        waiting=waiting,
        failure=dead_letter("", found) if is_copy(found) else None,
        position=_position(found),
        **content_of(found),
    )


def content_of(found: ReceivedMessage) -> dict[str, Any]:
    """Return the template values that show a message's body and properties."""
    return {
        "message": found,
        "task": bodies.task_of(found),
        "bodies": bodies.body_views(found.body),
        "shown_bytes": {"Text": bodies.TEXT_BYTES_MAX, "Hex": bodies.HEX_BYTES_MAX},
        "own": {k: v for k, v in found.properties.items() if k not in RESERVED_PROPERTIES},
        "others": {k: v for k, v in found.properties.items() if k in RESERVED_PROPERTIES},
    }


async def body(console: Console, request: Request, session: Session) -> Response:
    """Return a message's body as a download that the browser never renders."""
    found = await find(session.viewer.admin, request)
    name = re.sub(r"[^A-Za-z0-9_-]", "_", found.message_id[:128]) + ".bin"  # set by the producer
    return Response(
        found.body,
        media_type="application/octet-stream",
        headers={"Content-Disposition": f'attachment; filename="{name}"'},
    )


async def find(admin: AsyncAdmin, request: Request) -> ReceivedMessage:
    """Return the message that the query parameters identify.

    Raises:
        NotFoundError: The message does not exist or has expired.
        InvalidParameterError: The parameters identify no message.
    """
    fields = request.query_params
    if "id" in fields:
        try:
            return await find_message(admin, fields["id"], fields.get("topic") or None)
        except NotFoundError:
            if "copy" not in fields:
                raise
            return await admin.message(fields["copy"])  # a dead letter outlives its original
    queue_id, offset = fields.get("queue", ""), fields.get("offset", "")
    if not (queue_id.isdecimal() and offset.isdecimal() and len(queue_id + offset) < 30):
        raise InvalidParameterError("specify a message by its id, or by queue and offset")
    queue = MessageQueue(fields.get("topic", ""), fields.get("broker", ""), int(queue_id))
    found = await admin.waiting().message_at(queue, int(offset))
    if found is None:
        text = (
            f"{queue.topic} queue {queue.queue_id} has no message at offset {offset}; it "
            "may have expired"
        )
        raise NotFoundError(text)
    return found


def _position(found: ReceivedMessage) -> dict[str, object]:
    return {
        "topic": found.topic,
        "broker": found.broker_name,
        "queue": found.queue_id,
        "offset": found.queue_offset,
    }
