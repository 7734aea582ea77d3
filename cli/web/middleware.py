"""What every request must be before a page sees it, and what every answer says to the browser.

* Another site whose name leads to this address (DNS rebinding) names itself in `Host`: refused.
* Another site that sends a form here names itself in `Origin`: refused. Each form also carries its
  session's token, which `pages` checks.
* No answer lets the browser run, load or send anything that does not come from here.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dledger.net.addresses import split_address

POLICY: Final = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self' data:",
        "connect-src 'self'",
        "form-action 'self'",
        "base-uri 'none'",
        "frame-ancestors 'none'",
    )
)
HEADERS: Final = {
    "Content-Security-Policy": POLICY,
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}
_SAFE: Final = frozenset({"GET", "HEAD"})


class Guard:
    """Middleware around all pages."""

    def __init__(self, app: ASGIApp, *, hosts: Collection[str], scheme: str) -> None:
        """Takes what is allowed.

        Args:
            app: The pages.
            hosts: Names and addresses under which browsers reach the console, without port.
            scheme: `http` or `https`, as browsers see it.
        """
        self._app = app
        self._hosts = frozenset(host.lower() for host in hosts)
        self._scheme = scheme

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Refuses, or passes on and adds headers to the answer."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        refusal = self._refusal(scope["method"], Headers(scope=scope))

        async def answer(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    headers[name] = value
                headers.setdefault("Cache-Control", "no-store")
            await send(message)

        app = self._app if not refusal else PlainTextResponse(refusal, status_code=403)
        await app(scope, receive, answer)

    def _refusal(self, method: str, headers: Headers) -> str:
        """Returns why a request is refused, empty if it is not."""
        host = headers.get("host", "")
        if not is_known(host, self._hosts):
            return (
                "This console does not know itself under the name that your browser uses.\n"
                "If the name is right, start it with: dledger console --name NAME\n"
            )
        if method in _SAFE:
            return ""
        origin = headers.get("origin", "")
        is_ours = origin.lower() in {f"{scheme}://{host.lower()}" for scheme in self._schemes}
        return "" if is_ours else "This form came from another site.\n"

    @property
    def _schemes(self) -> tuple[str, ...]:
        # Before us there may be a proxy that speaks TLS.
        return ("https",) if self._scheme == "https" else ("http", "https")


def is_known(host: str, known: Collection[str]) -> bool:
    """Whether a `Host` header names one of some hosts, whatever its port."""
    place = split_address(host)
    name = place[0] if place is not None else host.strip("[]")
    return name.lower() in known
