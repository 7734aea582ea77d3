"""Entry point of a broker replica's process.

Usage:

    python -P -m broker --config broker.toml
    python -P -m broker --cluster cluster.toml --replica broker-a-0

Exit codes:

    0  stopped by a signal
    1  failed to start, or stopped after a disk failure or an internal error
    2  invalid arguments or configuration
    3  removed from its broker group or replaced; restarting will not help

Each failure is reported as one line on standard error.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import os
import signal
import sys
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

from broker import import_pysyncobj  # noqa: F401 - before anything loads pysyncobj
from broker.cluster.environment_checks import monitor_environment
from broker.cluster.local_addresses import listen_host, wait_resolvable
from broker.cluster.plan import load_plan
from broker.config import BrokerConfig, load_broker_config
from broker.server import Broker
from broker.wiring import BrokerNotReadyError
from dledger.access.audit import log_audit
from dledger.errors import (
    ConfigError,
    DLedgerError,
    ForeignReplicaError,
    ReplicaRemovedError,
    ReplicaReplacedError,
    ReplicaSupersededError,
)
from dledger.net.descriptors import raise_limit
from dledger.runtime.logs import limit_repeated_lines, log_to_standard_error
from dledger.runtime.systemd import ServiceManager, log_to_journal
from store.reserved_descriptors import RESERVED_DESCRIPTORS

logger = logging.getLogger("broker")

EXIT_DONE = 0
EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_REMOVED = 3
MEMBERSHIP_ERRORS = (ForeignReplicaError, ReplicaRemovedError, ReplicaReplacedError)
# A sync thread needs the GIL briefly between two syncs, and by default a busy event loop makes it
# wait for 5 ms. With a shorter switch interval, benchmarks/produce.py shows 5-13 % more messages
# and an 8 % lower p99. Cyclic garbage is rare, and the default GC threshold of 700 would traverse
# all live objects many times a second under load.
SWITCH_INTERVAL_S = 0.0005
GC_THRESHOLD = 20_000


def main(
    arguments: Sequence[str] | None = None,
    *,
    make_broker: Callable[[BrokerConfig], Broker] = Broker,
) -> int:
    """Run a replica until SIGTERM or SIGINT, and return the exit code.

    Args:
        arguments: Command-line arguments. Defaults to those of this process.
        make_broker: Broker factory. Tests use it to inject components such as a clock.
    """
    parser = argparse.ArgumentParser(
        prog="python -P -m broker", description="Run one replica of a replicated message broker."
    )
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--config", metavar="FILE", help="broker.toml")
    source.add_argument("--cluster", metavar="FILE", help="cluster plan file")
    parser.add_argument(
        "--replica", metavar="NAME", help=("name of the replica in the cluster plan")
    )
    parser.add_argument("--data", type=Path, metavar="DIR", help="override the data directory")
    options = parser.parse_args(arguments)
    if options.cluster is not None and options.replica is None:
        parser.error("--cluster requires --replica NAME")
    try:
        config = _load(options)
        log_to_standard_error(config.log_level)
    except ConfigError as error:
        named = error.field == "config file"  # this message already names the file
        file = options.config or options.cluster
        return _report_error(str(error) if named else f"{file}: {error}", EXIT_USAGE)
    log_to_journal()
    limit_repeated_lines()
    try:
        if config.access.credentials is not None:
            log_audit(config.data_directory, config.access.audit_bytes_max)
        return _run(_serve(config, make_broker))
    except DLedgerError as error:
        return _report_error(f"{config.replica_id} cannot start: {error}", _exit_code(error))
    except OSError as error:
        what = f"{config.data_directory}: {error.strerror or error}"
        return _report_error(f"{config.replica_id} cannot start: {what}", EXIT_FAILED)


def _load(options: argparse.Namespace) -> BrokerConfig:
    if options.config is not None:
        return load_broker_config(options.config)
    plan = load_plan(options.cluster)
    replica = plan.replica(options.replica)
    wait_resolvable(replica.host)
    return plan.config(
        replica,
        listen_host=listen_host(replica.host),
        data_directory=options.data or plan.locate_data(replica),
        environ=os.environ,
    )


async def _serve(config: BrokerConfig, make_broker: Callable[[BrokerConfig], Broker]) -> int:
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    raise_limit()
    RESERVED_DESCRIPTORS.keep()
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    manager, is_rejoining = ServiceManager(), False
    while True:
        broker = make_broker(config)
        code = await _run_broker(broker, manager, stopping, is_rejoining=is_rejoining)
        if stopping.is_set() or not isinstance(broker.failure, ReplicaSupersededError):
            return code
        gc.unfreeze()  # the next start exports the lost messages and rejoins the broker group
        is_rejoining = True


async def _run_broker(
    broker: Broker, manager: ServiceManager, stopping: asyncio.Event, *, is_rejoining: bool
) -> int:
    """Run a broker until it fails or `stopping` is set, and return the exit code."""
    config = broker.config
    # A start can wait for peers to repair the log, so a signal must be able to end it.
    starting = asyncio.ensure_future(broker.start())
    stopped = asyncio.ensure_future(stopping.wait())
    if is_rejoining:  # systemd's watchdog has run since the first start
        status = f"{config.replica_id}: rejoining after a forced switch"
        pings = asyncio.ensure_future(manager.report(lambda: status))
        starting.add_done_callback(lambda _: pings.cancel())
    await asyncio.wait({starting, stopped}, return_when=asyncio.FIRST_COMPLETED)
    if broker.is_repairing:
        starting.cancel()
        await asyncio.wait({starting})
        return 0
    await starting
    manager.ready()
    background = (
        asyncio.ensure_future(manager.report(lambda: _describe(broker))),
        asyncio.ensure_future(
            monitor_environment(
                config,
                broker.raft,
                clocks_ahead_s=broker.counters.clocks_ahead_s,
                expiry=broker.acceptor.expiry,
            )
        ),
    )
    # Existing objects live as long as the process, so exclude them from garbage collection.
    gc.collect()
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD, 20, 20)
    failed = asyncio.ensure_future(broker.wait_failed())
    await asyncio.wait({stopped, failed}, return_when=asyncio.FIRST_COMPLETED)
    stopped.cancel()
    failed.cancel()
    if not isinstance(broker.failure, ReplicaSupersededError):
        manager.stopping()
    try:
        await broker.stop()
    except DLedgerError as error:
        # A failed disk fails again on close. The first failure has already been reported.
        logger.error("the broker did not stop cleanly: reason=%s", error)
        return EXIT_FAILED
    finally:
        for task in background:
            task.cancel()
    return EXIT_DONE if broker.failure is None else _exit_code(broker.failure)


def _exit_code(failure: BaseException) -> int:
    return EXIT_REMOVED if isinstance(failure, MEMBERSHIP_ERRORS) else EXIT_FAILED


def _describe(broker: Broker) -> str:
    """Return the status line for `systemctl status`."""
    config = broker.config
    try:
        raft = broker.raft
    except BrokerNotReadyError:
        return f"{config.replica_id} is stopping"
    leader = f"led by {raft.leader_id}" if raft.leader_id else "no leader"
    return f"{config.replica_id}: {raft.role.value} of {config.broker_name}, {leader}"


def _run(coroutine: Coroutine[Any, Any, int]) -> int:
    """Run the coroutine on uvloop if installed, otherwise on the standard event loop."""
    factory: Callable[[], asyncio.AbstractEventLoop] | None = None
    try:
        import uvloop
    except ImportError:
        logger.info("uvloop is not installed, using the standard event loop")
    else:
        factory = uvloop.new_event_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        return runner.run(coroutine)


def _report_error(text: str, code: int) -> int:
    sys.stderr.write(f"error: {text}\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
