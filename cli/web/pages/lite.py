"""The page of one lite topic, and the page of a consumer group's most lagging lite topics."""

from __future__ import annotations

from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from cli.web.context import Console
from cli.web.sessions import Session
from dledger.errors import BrokerResponseError, InvalidParameterError, NotFoundError

SHOWN_MAX: Final = 50


async def lite_topic(console: Console, request: Request, session: Session) -> Response:
    """Render each consumer group's lag in a lite topic, and its messages from an offset on."""
    query, admin = request.query_params, session.viewer.admin
    parent, name, start = query.get("topic", ""), query.get("name", ""), query.get("start") or "0"
    if not (start.isdecimal() and len(start) < 19):
        raise InvalidParameterError(f"invalid offset {start[:40]}: expected a number")
    try:
        found = await admin.lite_topic(parent, name)
    except (NotFoundError, InvalidParameterError) as error:  # messages outlive their lite topic
        return console.render("no_lite.html", request, session, parent=parent, failure=str(error))
    messages, failure = [], ""
    try:
        messages = await admin.lite_messages(parent, name, start=int(start), count_max=SHOWN_MAX)
    except BrokerResponseError as error:
        failure = error.remark
    return console.render(
        "lite.html",
        request,
        session,
        found=found,
        messages=messages,
        failure=failure,
        start=int(start),
    )


async def lite_lag(console: Console, request: Request, session: Session) -> Response:
    """Render the lite topics in which a consumer group lags most."""
    parent, group = request.query_params.get("topic", ""), request.query_params.get("group", "")
    try:
        found = await session.viewer.admin.lagging_lite_topics(parent, group, count_max=SHOWN_MAX)
    except InvalidParameterError as error:
        return console.render("no_lite.html", request, session, parent=parent, failure=str(error))
    return console.render(
        "lite_lag.html", request, session, parent=parent, group=group, found=found
    )
