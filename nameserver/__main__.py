"""The nameserver's entry point: `python -P -m nameserver --listen HOST:PORT`.

Exit codes: 0 if stopped by a signal, 1 if it cannot start, 2 for invalid arguments.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from dledger.access.audit import log_audit
from dledger.config import load_config
from dledger.errors import ConfigError
from dledger.net.addresses import join_address, split_address
from dledger.net.descriptors import raise_limit
from dledger.runtime.logs import limit_repeated_lines, log_to_standard_error
from dledger.runtime.systemd import ServiceManager, log_to_journal
from nameserver.server import NameserverConfig, NameserverServer

logger = logging.getLogger("nameserver")

_AUDIT_BYTES = 16 * 1024 * 1024


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a nameserver until SIGTERM or SIGINT, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -P -m nameserver", description="Run a nameserver, which serves topic routes."
    )
    parser.add_argument("--listen", default="127.0.0.1:9876", metavar="HOST:PORT")
    parser.add_argument(
        "--expiry-seconds", type=float, default=120.0, help="remove brokers silent for this long"
    )
    parser.add_argument(
        "--data", type=Path, metavar="DIR", help=("directory for key-value configuration")
    )
    parser.add_argument(
        "--tls",
        choices=("disabled", "permissive", "enforcing"),
        help=(
            "disabled: plaintext only; permissive (default): plaintext and TLS; enforcing: TLS only"
        ),
    )
    parser.add_argument(
        "--tls-certificate",
        metavar="FILE",
        help=("PEM certificate, optionally followed by its key"),
    )
    parser.add_argument(
        "--tls-key", metavar="FILE", help=("private key, if not in the certificate file")
    )
    parser.add_argument("--tls-ca", metavar="FILE", help="CA certificates for brokers and clients")
    parser.add_argument(
        "--tls-client-certificates",
        choices=("none", "optional", "required"),
        help="whether clients must present a certificate signed by --tls-ca",
    )
    parser.add_argument(
        "--credentials",
        metavar="FILE",
        help=("credentials of the cluster's internal user, which is then required for changes"),
    )
    parser.add_argument(
        "--access",
        choices=("changes", "report", "reads"),
        help=(
            "requests that require a user: changes (default), or also reads; report only "
            "logs the reads that would be denied"
        ),
    )
    parser.add_argument(
        "--balancers", metavar="HOST,…", help="load balancers that send a PROXY header"
    )
    parser.add_argument(
        "--connections-max", type=int, metavar="N", help="connections to accept (default 4096)"
    )
    options = parser.parse_args(arguments)
    listen = split_address(options.listen)
    if listen is None:
        parser.error(f"--listen must be HOST:PORT, not {options.listen!r}")
    try:
        log_to_standard_error(logging.INFO)
        log_to_journal()
        limit_repeated_lines()
        # Environment variables such as DLEDGER_NAMESERVER__TLS__CA set the same options.
        config = load_config(
            NameserverConfig,
            env_prefix="DLEDGER_NAMESERVER",
            overrides={
                "host": listen[0],
                "port": listen[1],
                "expiry_seconds": options.expiry_seconds,
                "data_directory": options.data,
                "tls.mode": options.tls,
                "tls.certificate": options.tls_certificate,
                "tls.key": options.tls_key,
                "tls.ca": options.tls_ca,
                "tls.client_certificates": options.tls_client_certificates,
                "credentials": options.credentials,
                "access": options.access,
                "balancers": options.balancers,
                "connections_max": options.connections_max,
            },
        )
    except ConfigError as error:
        parser.error(str(error))
    try:
        if config.credentials is not None and config.data_directory is not None:
            log_audit(config.data_directory, _AUDIT_BYTES)
        asyncio.run(_serve(config))
    except (ConfigError, OSError) as error:  # unusable directory or address
        sys.stderr.write(f"error: {error}\n")
        return 1
    return 0


async def _serve(config: NameserverConfig) -> None:
    raise_limit()
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    server, manager = NameserverServer(config), ServiceManager()
    await server.start()
    endpoint = join_address(config.host, server.port)
    reporting = asyncio.ensure_future(manager.report(lambda: f"nameserver at {endpoint}"))
    logger.info("nameserver ready: address=%s", endpoint)
    manager.ready()
    try:
        await stopping.wait()
    finally:
        manager.stopping()
        await server.stop()
        reporting.cancel()
    logger.info("nameserver stopped")


if __name__ == "__main__":
    sys.exit(main())
