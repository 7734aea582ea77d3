"""The console's Starlette application and its routes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from cli.web.context import Console
from cli.web.middleware import SecurityMiddleware
from cli.web.pages import (
    action,
    clients,
    delayed_and_half_messages,
    group,
    home,
    login,
    message,
    search,
    topic,
    users,
)

HERE = Path(__file__).parent


def make_app(console: Console, *, hosts: Collection[str], scheme: str) -> Starlette:
    """Build the application. See `SecurityMiddleware` for `hosts` and `scheme`."""

    @asynccontextmanager
    async def lifespan(_app: Starlette) -> AsyncIterator[None]:
        try:
            await console.start()
            yield
        finally:
            await console.close()

    async def failed(request: Request, error: Exception) -> Response:
        status = error.status_code if isinstance(error, HTTPException) else 500
        text = (
            error.detail
            if isinstance(error, HTTPException)
            else ("See the console's log for details.")
        )
        title = "There is no such page" if status == 404 else "This did not work"
        return console.render("error.html", request, None, status=status, title=title, text=text)

    page = console.page
    routes = [
        Route("/", page(home.start)),
        Route("/groups", page(home.groups)),
        Route("/group", page(group.group)),
        Route("/message", page(message.message)),
        Route("/message/body", page(message.body)),
        Route("/topics", page(topic.topics)),
        Route("/topic", page(topic.topic)),
        Route("/waiting", page(delayed_and_half_messages.waiting)),
        Route("/delayed", page(delayed_and_half_messages.delayed)),
        Route("/clients", page(clients.clients)),
        Route("/users", page(users.users)),
        Route("/do/{name}", page(action.do), methods=["GET", "POST"]),
        Route("/search", page(search.search)),
        Route("/login", partial(login.log_in, console), methods=["GET", "POST"]),
        Route("/logout", page(login.log_out), methods=["POST"]),
        Mount("/static", StaticFiles(directory=HERE / "static")),
    ]
    return Starlette(
        routes=routes,
        lifespan=lifespan,
        middleware=[Middleware(SecurityMiddleware, hosts=hosts, scheme=scheme)],
        exception_handlers={HTTPException: failed, 500: failed},
    )
