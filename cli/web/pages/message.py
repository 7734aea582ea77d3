"""The message page: content, position and the state in each consumer group."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from starlette.requests import Request
from starlette.responses import Response

from cli.diagnosis.reasons import Reason, Reasons
from cli.web.context import Console
from cli.web.formatting import body_views
from cli.web.sessions import Session
from dledger.errors import InvalidParameterError, NotFoundError
from dledger.message import RESERVED_PROPERTIES
from dledger.model import MessageQueue

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.admin.inspector import GroupView
    from dledger.message import ReceivedMessage

BODY_SHOWN_MAX: Final = 64 * 1024
GROUPS_MAX: Final = 20


@dataclass(frozen=True, kw_only=True)
class MessageState:
    """The state of a message in one consumer group."""

    view: GroupView
    why: Reason


async def message(console: Console, request: Request, session: Session) -> Response:
    """Render the message identified by an id, or by queue and offset."""
    admin = session.viewer.admin
    found = await find(admin, request)
    explanation = await admin.inspector().explain_message(found)
    views = explanation.groups[:GROUPS_MAX]
    fates = await asyncio.gather(*(_message_state(admin, found, view) for view in views))
    return console.render(
        "message.html",
        request,
        session,
        message=found,
        explanation=explanation,
        fates=fates,
        bodies=body_views(found.body[:BODY_SHOWN_MAX]),
        is_cut=len(found.body) > BODY_SHOWN_MAX,
        own={k: v for k, v in found.properties.items() if k not in RESERVED_PROPERTIES},
        others={k: v for k, v in found.properties.items() if k in RESERVED_PROPERTIES},
        position=_position(found),
    )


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
        return await admin.message(fields["id"], fields.get("topic") or None)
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


async def _message_state(
    admin: AsyncAdmin, found: ReceivedMessage, view: GroupView
) -> MessageState:
    status = await admin.waiting().standing(view.group)
    return MessageState(view=view, why=Reasons(status).of_message(found, view))


def _position(found: ReceivedMessage) -> dict[str, object]:
    return {
        "topic": found.topic,
        "broker": found.broker_name,
        "queue": found.queue_id,
        "offset": found.queue_offset,
    }
