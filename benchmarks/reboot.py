"""Time until a broker group serves again after all its machines have rebooted.

    .venv/bin/python benchmarks/reboot.py --entries 2000000

After a reboot, a replica restores its newest snapshot and reapplies later entries before a leader
serves. In the "new" case, three replicas start without state from the same log of single-message
entries. In the "rebooted" case, they have then been killed and their state is treated as that of an
earlier boot.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.machine import processor_s
from broker.append.appender import Appender, AppenderConfig
from broker.replicated.applied_effects import MessagesApplied
from broker.replicated.commands import encode_put_topic, encode_raise_level
from broker.replicated.feature_levels import NEWEST
from broker.replicated.messages_command import EncodedMessage
from broker.replicated.state_machine import BrokerStateMachine
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger.clock import SystemClock
from dledger.errors import DLedgerError
from dledger.model import TopicConfig
from store.log.commit_log import CommitLog
from store.log.record import LogEntry
from store.state.state_store import MARK_FILE, StateStore

NO_OP = b"\x01"
QUEUE_COUNT = 4
BODY = bytes(200)


class LogWriter:
    """A stand-in for Raft that appends proposals to the log without applying them."""

    is_serving, term, leader_id = True, 1, "r"

    def __init__(self, log: CommitLog) -> None:
        self.log = log

    def add_listener(self, listener: Any) -> None:
        listener.on_serving(1)

    def propose(
        self,
        command: Any,
        callback: Callable[[object, DLedgerError | None], None],
        _on_committed: Callable[[], bool] | None = None,
    ) -> None:
        log = self.log
        log.reserve(command.size_bytes + log.record_header_bytes)
        body = command.encode(log.offset_end + log.record_header_bytes)
        log.append(log.last_index + 1, self.term, body)
        callback(MessagesApplied(), None)


async def write_log(directory: Path, entries: int) -> None:
    """Write a log of `entries` single-message entries."""
    log = CommitLog.open(directory / "log")
    store = StateStore.open(directory / "state")
    log.append(1, 0, NO_OP)
    first = [encode_raise_level(NEWEST), encode_put_topic(TopicConfig(name="t"))]
    for index, body in enumerate(first, 2):
        log.append(index, 1, body)
        BrokerStateMachine(store).apply([LogEntry(index, 1, body, b"")])
    appender = Appender(LogWriter(log), store, AppenderConfig(), SystemClock())
    for number in range(entries):
        message = EncodedMessage(BODY, 5, b"%032X" % number, ())
        appender.append(store.topics["t"], number % QUEUE_COUNT, [message], lambda *_: None)
        await asyncio.sleep(0)  # otherwise the next message would share the entry
    if log.last_index != entries + 3:
        raise SystemExit(f"the log has {log.last_index} entries: expected {entries + 3}")
    log.save_vote(1, None)
    log.close()
    store.close(clean=False)


def serve(cluster: LocalCluster) -> dict[str, object]:
    """Start the replicas and return the wall and CPU time until a leader serves."""
    began = time.monotonic()
    cluster.start()
    while (leader := cluster.leader()) is None:
        if time.monotonic() - began > 600:
            raise SystemExit("no leader is serving after 600 s")
        time.sleep(0.02)
    serves_after_s = round(time.monotonic() - began, 1)
    used = {
        r.id: round(processor_s(cluster.pid(r.id) or 0), 1) for _, r in cluster.layout.replicas()
    }
    return {
        "serves_after_s": serves_after_s,
        "leader_processor_s": used.pop(leader),
        # on a shared machine, followers yield to the leader
        "others_processor_s": sorted(used.values()),
    }


def measure(entries: int) -> dict[str, object]:
    """Measure the "new" and "rebooted" cases for a log of `entries` entries."""
    with tempfile.TemporaryDirectory(prefix="dledger-bench-") as name:
        directory = Path(name)
        asyncio.run(write_log(directory, entries))
        spec = ClusterSpec(replicas=3, port_base=free_port_base(10))
        cluster = LocalCluster(directory / "data", spec)
        replicas = [replica.id for _, replica in cluster.layout.replicas()]
        for replica in replicas:
            shutil.copytree(directory / "log", cluster.directory / replica / "log")
        try:
            new = serve(cluster)
            for replica in replicas:
                cluster.kill(replica)
            for replica in replicas:
                (cluster.directory / replica / "state" / MARK_FILE).unlink()
            return {"entries": entries, "new": new, "rebooted": serve(cluster)}
        finally:
            cluster.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--entries", type=int, nargs="+", default=[2_000_000])
    for entries in parser.parse_args().entries:
        print(json.dumps(measure(entries)), flush=True)


if __name__ == "__main__":
    main()
