"""Memory and CPU cost of the gRPC listener on an idle broker.

    python benchmarks/grpc_idle.py [--seconds 60] [--pairs 3]

Pairs of idle brokers, one with `grpc_port` and one without, run at the same time.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.machine import processor_s
from benchmarks.peers.servers import listens, memory_mb
from cli.cluster import free_port_base
from dledger.config import render_toml

SETTLE_S = 10.0


def start(directory: Path, port: int, *, grpc: bool) -> subprocess.Popen[bytes]:
    """Start a single-replica broker."""
    directory.mkdir()
    replica = {"id": "a", "address": f"127.0.0.1:{port}", "raft_address": f"127.0.0.1:{port + 1}"}
    settings = {
        "replica_id": "a",
        "data_directory": str(directory / "data"),
        **({"grpc_port": port + 2} if grpc else {}),
        "replicas": [replica],
    }
    config = directory / "broker.toml"
    config.write_text(render_toml(settings))
    command = [sys.executable, "-m", "broker", "--config", str(config)]
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    while not listens(port):
        if process.poll() is not None:
            raise SystemExit((directory / "log").read_text())
        time.sleep(0.05)
    return process


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--pairs", type=int, default=3)
    options = parser.parse_args()
    memory: dict[bool, list[float]] = {False: [], True: []}
    share: dict[bool, list[float]] = {False: [], True: []}
    with tempfile.TemporaryDirectory(prefix="grpc-idle-") as directory:
        port = free_port_base(6 * options.pairs)
        processes = []
        try:
            for number in range(2 * options.pairs):
                grpc = bool(number % 2)
                place = Path(directory) / str(number)
                processes.append((grpc, start(place, port + 3 * number, grpc=grpc)))
            time.sleep(SETTLE_S)
            before = [processor_s(process.pid) for _, process in processes]
            time.sleep(options.seconds)
            for (grpc, process), used in zip(processes, before, strict=True):
                memory[grpc].append(memory_mb(process.pid))
                share[grpc].append((processor_s(process.pid) - used) / options.seconds * 100)
        finally:
            for _, process in processes:
                process.terminate()
            for _, process in processes:
                process.wait()
    print("|  | memory, MB | one core while idle, % |")
    print("|---|---:|---:|")
    for grpc, name in ((False, "without gRPC"), (True, "with gRPC")):
        mb, percent = statistics.median(memory[grpc]), statistics.median(share[grpc])
        print(f"| {name} | {mb:.1f} | {percent:.2f} |")


if __name__ == "__main__":
    main()
