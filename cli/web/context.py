"""What all pages share: who is looking, and how a page is made of a template."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from cli.web import formatting
from cli.web.cluster_poller import Cluster, Viewer
from cli.web.sessions import Session, Sessions
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    GroupNotFoundError,
    InvalidParameterError,
    NotAdmittedError,
    NotFoundError,
    NotPermittedError,
    RouteNotFoundError,
    TopicNotFoundError,
)
from dledger.runtime.lifecycle import start_task

if TYPE_CHECKING:
    from cli.web.overview import Overview
    from dledger.access.credentials import Credentials

logger = logging.getLogger(__name__)

FORM_BYTES_MAX: Final = 8 * 1024 * 1024  # a message that is sent again, encoded
FAILED_LOGIN_DELAY_S: Final = 1.0
REFRESH: Final = "x-refresh"  # the page asks by itself
# What was asked for is not there, as we say it and as brokers do.
_ABSENT: Final = (NotFoundError, GroupNotFoundError, TopicNotFoundError, RouteNotFoundError)
_ABSENT_CODES: Final = {error.response_code for error in _ABSENT[:3]}
Page = Callable[["Console", Request, Session], Awaitable[Response]]


class Console:
    """The console's state: sessions, and a viewer for each user."""

    def __init__(
        self, cluster: Cluster, *, cookie: str, is_secure: bool, needs_users: bool = False
    ) -> None:
        """Connects to nobody yet.

        Args:
            cluster: Where the cluster is.
            cookie: Its name; consoles on other ports of a host see each other's.
            is_secure: Whether browsers speak TLS with us.
            needs_users: Show nothing of a cluster that asks for no users: strangers may come.
        """
        self.cluster = cluster
        self.sessions = Sessions(time.monotonic)
        self._cookie = cookie
        self._is_secure = is_secure
        self._needs_users = needs_users
        self._first: asyncio.Task[Overview] | None = None
        self._nobody: Viewer | None = None
        self._viewers: set[Viewer] = set()
        self._log_ins = asyncio.Lock()  # one after the other: who guesses has to wait
        self._templates = Environment(
            loader=FileSystemLoader(Path(__file__).parent / "templates"),
            autoescape=True,
            undefined=StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
        )
        for name in ("age", "count", "size", "moment", "reason", "state"):
            self._templates.filters[name] = getattr(formatting, name)
        self._templates.globals["link"] = formatting.link

    async def start(self) -> None:
        """Begins to look at the cluster, so that the first page need not wait for it."""
        self._first = start_task((await self._look_as_nobody()).overview(), "first look")
        self._first.add_done_callback(lambda done: done.cancelled() or done.exception())

    async def close(self) -> None:
        """Disconnects everybody."""
        if self._first is not None:
            self._first.cancel()
        viewers, self._viewers = self._viewers, set()
        if self._nobody is not None:
            viewers.add(self._nobody)
        await asyncio.gather(*(viewer.close() for viewer in viewers))

    # --- who looks ----------------------------------------------------------------------------

    async def visitor(self, request: Request) -> Session | None:
        """Returns whose browser asks; None if he has to log in first."""
        is_person = REFRESH not in request.headers
        session = self.sessions.find(request.cookies.get(self._cookie, ""), is_person=is_person)
        if session is not None and session.viewer is not self._nobody:
            if not await session.viewer.is_revoked():
                return session
            self.sessions.end_all(session.viewer)
            await self._sweep()
            return None
        if session is not None:
            if not await self._asks_for_users():
                return session
            self.sessions.end(session)  # the cluster has got users since
        if self._needs_users:
            return None
        if await self._asks_for_users():
            return None
        return self.sessions.open(await self._look_as_nobody())

    async def log_in(self, credentials: Credentials) -> Session:
        """Returns a session of a user whom the cluster knows.

        Raises:
            NotAdmittedError: It does not, or the secret is wrong.
            DLedgerError: Nobody could be asked.
        """
        async with self._log_ins:
            if not await self._asks_for_users():  # it would accept any name and secret
                raise NotAdmittedError("this cluster has no users yet, or cannot be reached")
            await self._sweep()
            viewer = Viewer(self.cluster, credentials)
            try:
                await viewer.start()
                await viewer.authenticate()
            except BaseException as error:
                await viewer.close()
                if isinstance(error, DLedgerError):
                    await asyncio.sleep(FAILED_LOGIN_DELAY_S)
                raise
            known = next((v for v in self.sessions.viewers() if v.is_of(credentials)), None)
            if known is None:
                self._viewers.add(viewer)
                return self.sessions.open(viewer)
            session = self.sessions.open(known)
            await viewer.close()
            return session

    async def log_out(self, session: Session) -> None:
        """Ends a session, and the connections of a user who has no other."""
        self.sessions.end(session)
        await self._sweep()

    async def _sweep(self) -> None:
        """Disconnects users whose sessions have all ended."""
        unused = self._viewers - self.sessions.viewers()
        self._viewers -= unused
        await asyncio.gather(*(viewer.close() for viewer in unused))

    async def _asks_for_users(self) -> bool:
        return (await (await self._look_as_nobody()).overview()).is_closed

    async def _look_as_nobody(self) -> Viewer:
        if self._nobody is None:
            self._nobody = Viewer(self.cluster)
            await self._nobody.start()
        return self._nobody

    # --- pages --------------------------------------------------------------------------------

    def page(self, show: Page) -> Callable[[Request], Awaitable[Response]]:
        """Returns the endpoint of a page: for who is logged in, and with errors in words."""

        async def endpoint(request: Request) -> Response:
            session: Session | None = None
            try:
                session = await self.visitor(request)
                if session is None:
                    return self._to_log_in(request)
                if request.method == "POST":
                    await self._check_form(request, session)
                response = await show(self, request, session)
            except NotAdmittedError as error:
                if session is None or not session.viewer.name:
                    return self._failed(request, session, error)
                await self.log_out(session)  # the user is gone, or has another secret
                return self._to_log_in(request)
            except (DLedgerError, TimeoutError) as error:
                response = self._failed(request, session, error)
            if session is not None and request.cookies.get(self._cookie) != session.id:
                self.set_cookie(response, session)
            return response

        return endpoint

    def set_cookie(self, response: Response, session: Session) -> None:
        """Has the browser name its session from now on."""
        response.set_cookie(
            self._cookie, session.id, httponly=True, samesite="strict", secure=self._is_secure
        )

    def drop_cookie(self, response: Response) -> None:
        """Has the browser forget its session."""
        response.delete_cookie(self._cookie)

    def render(
        self,
        template: str,
        request: Request,
        session: Session | None,
        *,
        status: int = 200,
        **values: Any,
    ) -> Response:
        """Returns a page."""
        said = ""
        if session is not None and REFRESH not in request.headers:
            said, session.said = session.said, ""
        text = self._templates.get_template(template).render(
            said=said,
            path=request.url.path,
            query=request.query_params.get("q", ""),
            user="" if session is None else session.viewer.name,
            token="" if session is None else session.token,
            **values,
        )
        return HTMLResponse(text, status_code=status)

    def _to_log_in(self, request: Request) -> Response:
        if REFRESH in request.headers:
            return Response(status_code=204, headers={"x-log-in": "1"})
        target = request.url.path
        if request.url.query:
            target += f"?{request.url.query}"
        return RedirectResponse(formatting.link("/login", next=target), status_code=303)

    async def _check_form(self, request: Request, session: Session) -> None:
        fields = await form(request)
        if not session.is_token(fields.get("token", "")):
            raise HTTPException(403, "This form is too old. Go back, reload the page, try again.")

    def _failed(self, request: Request, session: Session | None, error: Exception) -> Response:
        status, title = 502, "The cluster does not answer"
        if isinstance(error, NotPermittedError):
            status, title = 403, "You may not see this"
        elif isinstance(error, _ABSENT) or getattr(error, "code", None) in _ABSENT_CODES:
            status, title = 404, "Not found"
        elif isinstance(error, InvalidParameterError):
            status, title = 400, "There can be no such thing"
        elif isinstance(error, BrokerResponseError):
            status, title = 502, "The cluster refuses"
        text = error.remark if isinstance(error, BrokerResponseError) else str(error)
        return self.render(
            "error.html", request, session, status=status, title=title, text=text or repr(error)
        )


async def form(request: Request) -> Mapping[str, str]:
    """Returns the fields of a form, each once. May be asked again.

    Raises:
        HTTPException: It is too large.
    """
    size = 0
    if not hasattr(request.state, "fields"):
        body = bytearray()
        async for part in request.stream():
            size += len(part)
            if size > FORM_BYTES_MAX:
                raise HTTPException(413, "This form is too large.")
            body += part
        pairs = parse_qsl(body.decode("utf-8", "replace"), keep_blank_values=True)
        request.state.fields = dict(pairs)
    fields: Mapping[str, str] = request.state.fields
    return fields
