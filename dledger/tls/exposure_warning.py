"""Says so when a server can be reached from elsewhere and lets everybody in."""

from __future__ import annotations

import logging

from dledger.net.addresses import numeric_address
from dledger.tls.config import TlsSection

logger = logging.getLogger(__name__)


def warn_if_open(
    host: str, tls: TlsSection, *, asks_for_users: bool, names_without: str = ""
) -> None:
    """Logs one WARNING if a server listens beyond its machine without certificate or users.

    Args:
        host: Where it listens.
        tls: Its settings.
        asks_for_users: Whether what its clients may do depends on who they are.
        names_without: What is missing where everybody learns the names of topics and groups though
            users are asked for; empty if nothing is.
    """
    if _is_loopback(host):
        return
    lacks = [
        *(["a certificate that proves who answers"] if tls.certificate is None else []),
        *(["users: everybody who reaches it may do everything"] if not asks_for_users else []),
        *(
            [f"{names_without}: everybody who reaches it learns the names of topics and groups"]
            if asks_for_users and names_without
            else []
        ),
    ]
    if lacks:
        logger.warning(
            "listening on %s without %s. docs/security.md says how to add them; `dledger "
            "cluster init --secure` sets up a cluster with both",
            host,
            ", and without ".join(lacks),
        )


def _is_loopback(host: str) -> bool:
    address = numeric_address(host)
    return host == "localhost" if address is None else address.is_loopback
