"""The action page, which previews a change and applies it after confirmation."""

from __future__ import annotations

import secrets

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from cli.web.actions import ACTIONS
from cli.web.context import Console, form
from cli.web.sessions import Session
from dledger.errors import DLedgerError, InvalidParameterError, NotFoundError


async def do(console: Console, request: Request, session: Session) -> Response:
    """Render, preview or apply the action named in the URL."""
    action = ACTIONS.get(request.path_params["name"])
    if action is None:
        raise NotFoundError("there is no such action")
    admin = session.viewer.admin
    is_done = request.method == "POST" and "preview" not in (fields := await form(request))
    values = dict(request.query_params if request.method == "GET" else fields)
    named = {name: values.get(name, "") for name in action.given}
    values = {**values, **named}
    preview, failure = None, ""
    try:
        if action.defaults is not None and request.method == "GET":
            values = {
                **await action.defaults(admin, values),
                **{k: v for k, v in values.items() if v},
            }
        if not action.missing(values) and (request.method == "POST" or not action.inputs):
            preview = await action.preview(admin, values)
        if is_done and preview is not None:
            if preview.confirm and values.get("confirm") != preview.confirm:
                raise InvalidParameterError(f"type {preview.confirm} to confirm")
            if values.get("form", "") in session.done:
                raise InvalidParameterError(
                    "this form was already submitted; check the result before trying again"
                )
            session.done.append(values.get("form", ""))
            session.flash = await action.apply(admin, values)
            session.viewer.invalidate()
            return RedirectResponse(action.back(values), status_code=303)
    except DLedgerError as error:
        failure = getattr(error, "remark", "") or str(error)
    return console.render(
        "do.html",
        request,
        session,
        action=action,
        title=action.title.format_map(named),
        values=values,
        preview=preview,
        failure=failure,
        given=named,
        form_id=secrets.token_urlsafe(12),
    )
