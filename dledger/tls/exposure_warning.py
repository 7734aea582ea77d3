"""Startup warning for a server that is reachable from the network but not secured."""

from __future__ import annotations

import logging

from dledger.net.addresses import is_loopback
from dledger.tls.config import TlsSection

logger = logging.getLogger(__name__)


def warn_if_open(
    host: str, tls: TlsSection, *, requires_login: bool, missing_for_names: str = ""
) -> None:
    """Log a warning if a server listens beyond loopback without a certificate or users.

    Args:
        host: The listening address.
        tls: The server's TLS settings.
        requires_login: Whether the server authenticates and authorizes clients.
        missing_for_names: The missing setting that leaves topic and group names readable without a
            login, or empty.
    """
    if is_loopback(host):
        return
    lacks = [
        *(["a certificate that proves the server's identity"] if tls.certificate is None else []),
        *(["users: any client that reaches it has full access"] if not requires_login else []),
        *(
            [
                (
                    f"{missing_for_names}: any client that reaches it can list the names of "
                    "topics and groups"
                )
            ]
            if requires_login and missing_for_names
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
