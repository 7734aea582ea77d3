"""The action page, which previews a change and applies exactly what was previewed."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import replace

from starlette.requests import Request
from starlette.responses import Response

from cli.operations.losses import name_cluster
from cli.web.actions import ACTIONS
from cli.web.actions.base import Preview, Values
from cli.web.context import Console, form
from cli.web.sessions import Previewed, Session
from dledger.client.admin.partial_cluster import PartialAdmin
from dledger.errors import DLedgerError, InvalidParameterError, NotFoundError


async def do(console: Console, request: Request, session: Session) -> Response:
    """Render, preview or apply the action named in the URL."""
    name = request.path_params["name"]
    action = ACTIONS.get(name)
    if action is None:
        raise NotFoundError("there is no such action")
    admin, is_post = session.viewer.admin, request.method == "POST"
    fields = await form(request) if is_post else request.query_params
    values = action.values_of(fields)
    preview, failure, skipped = None, "", ""
    try:
        if action.defaults is not None and not is_post:
            given = {key: value for key, value in values.items() if value}
            values = action.values_of({**await action.defaults(admin, values), **given})
        if (empty := action.missing(values)) and is_post:
            raise InvalidParameterError(f"fill in: {', '.join(each.label for each in empty)}")
        if is_post or not action.inputs:
            skipped = "" if action.concerns_one_message else await _unavailable_groups(admin)
            generations = await admin.sites().generations()  # first, so that they cover the rest
            preview = _with_warning(await action.preview(admin, values), skipped)
            preview = _with_generations(preview, generations)
            preview = replace(preview, effects=[*preview.effects, await name_cluster(admin)])
        if preview is not None and is_post and "preview" not in fields:
            previewed = session.previews.pop(fields.get("form", ""), None)
            pinned = _check(previewed, _hash(name, values), preview, fields.get("confirm", ""))
            done = await action.apply(admin, {**values, **pinned})
            session.flash = f"{done}, but not in {skipped}: repeat it later" if skipped else done
            session.viewer.invalidate()
            return console.redirect(action.back(values))
    except DLedgerError as error:
        failure = getattr(error, "remark", "") or str(error)
    form_id = ""
    if preview is not None:
        form_id = session.remember(Previewed(_hash(name, values), preview.facts, preview.pinned))
    named = {key: values[key] for key in action.given}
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
        form_id=form_id,
    )


async def _unavailable_groups(admin: PartialAdmin) -> str:
    return ", ".join(sorted(await admin.find_unavailable()))


def _with_warning(preview: Preview, skipped: str) -> Preview:
    """Add to a preview that the unavailable broker groups `skipped` are left out."""
    if not skipped:
        return preview
    warning = (
        f"Unavailable, and neither counted here nor changed: broker group {skipped}. "
        "Only the deletion of a topic or consumer group reaches it later."
    )
    return replace(preview, effects=[warning, *preview.effects], basis=[warning, *preview.facts])


def _with_generations(preview: Preview, generations: Mapping[str, tuple[int, int]]) -> Preview:
    """Make a preview expire at a forced switch or a restore, which assign offsets again."""
    facts = [f"{name} {times}" for name, times in sorted(generations.items()) if any(times)]
    return replace(preview, basis=[*preview.facts, *facts])


def _check(previewed: Previewed | None, request: bytes, now: Preview, confirm: str) -> Values:
    """Return the pinned values of a preview that still describes the submitted action.

    Raises:
        InvalidParameterError: It does not, or the confirmation is wrong.
    """
    if previewed is None:
        raise InvalidParameterError(
            "this form was already submitted or was never previewed; check the preview below"
        )
    if previewed.request != request:
        raise InvalidParameterError(
            "nothing was done: the form was changed after the preview; check the new preview"
        )
    if previewed.basis != now.facts:
        raise InvalidParameterError(
            "nothing was done: the effect has changed since the preview; check the new preview"
        )
    if now.confirm and confirm != now.confirm:
        raise InvalidParameterError(f"type {now.confirm} to confirm")
    return previewed.pinned


def _hash(name: str, values: Values) -> bytes:
    return hashlib.sha256(ascii((name, sorted(values.items()))).encode()).digest()
