"""Latency that syncing adds to a single send, compared with three concurrent fdatasyncs.

    python benchmarks/durability.py [--rounds 5]

Each round starts one cluster with `flush = "sync"` and one with "async", and alternates sends
between them. Three processes then each append 1 KiB to a preallocated file and sync it, repeatedly.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from contextlib import ExitStack
from multiprocessing import Pool
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks import single_send_latency
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec

COUNT = 1000
SIZE = 1024


def sync_ms(count: int) -> float:
    """Return the median duration of an `fdatasync`."""
    seconds = []
    with tempfile.TemporaryFile(buffering=0) as file:
        os.posix_fallocate(file.fileno(), 0, count * SIZE)
        for _ in range(count):
            file.write(b"x" * SIZE)
            began_s = time.perf_counter()
            os.fdatasync(file)
            seconds.append(time.perf_counter() - began_s)
    return median(seconds) * 1000


def send_ms(*flushes: str) -> list[float]:
    """Return the median send latency for each flush setting."""
    with (
        tempfile.TemporaryDirectory(prefix="dledger-durability-") as directory,
        ExitStack() as stack,
    ):
        clusters = []
        for flush in flushes:
            spec = ClusterSpec(port_base=free_port_base(10), settings={"store": {"flush": flush}})
            cluster = stack.enter_context(LocalCluster(Path(directory) / flush, spec))
            clusters.append((cluster.nameserver, []))
        found = asyncio.run(single_send_latency.measure(clusters, COUNT))
    return [median(each for batch in batches for each in batch.seconds) * 1000 for batches in found]


def measure() -> tuple[float, float, float]:
    """Return synced send, unsynced send and concurrent `fdatasync` latency, in ms."""
    synced, unsynced = send_ms("sync", "async")
    with Pool(3) as pool:
        return synced, unsynced, median(pool.map(sync_ms, [COUNT] * 3))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    ratios = []
    for _ in range(parser.parse_args().rounds):
        synced, unsynced, alone = measure()
        ratios.append((synced - unsynced) / alone)
        print(f"sync {synced:.2f} ms, async {unsynced:.2f} ms, fdatasync {alone:.2f} ms")
    print(f"durability adds {median(ratios):.2f} times an fdatasync")


if __name__ == "__main__":
    main()
