"""Check that pre-forked workers sharing module-level clients lose and duplicate nothing.

    python benchmarks/prefork.py --messages 10000 [gunicorn] [pool] [executor]

`gunicorn --preload`, a forking `multiprocessing.Pool` (as in Celery) and a `ProcessPoolExecutor`
each import this module. It creates a producer and a consumer and starts the producer before the
fork. Every worker sends its share and consumes its assigned queues. Exit code 1 means that a
message was missing or duplicated.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import sys
import time
import urllib.request
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from dledger import Admin, Message, Producer, PushConsumer
from dledger.testing import LocalCluster

KINDS = ("gunicorn", "pool", "executor")
_IDLE_S = 3.0
_READY_S = 60.0
_QUEUES_EACH = 2
_TOPIC = "PREFORK_TOPIC"
_WORKERS = "PREFORK_WORKERS"

if topic := os.environ.get(_TOPIC):  # in the process that forks the workers
    producer = Producer("web")
    producer.start()
    consumer = PushConsumer("web", subscriptions={topic: "*"}, consume_from="earliest")


def work(share: tuple[int, int]) -> dict[str, Any]:
    """Send the messages numbered `range(*share)`, then consume until idle.

    Wait first until every worker has its queues, because a rebalance can cause duplicates.
    """
    topic, workers = os.environ[_TOPIC], int(os.environ[_WORKERS])
    with consumer:
        deadline = time.monotonic() + _READY_S
        while len(consumer.assignment) != _QUEUES_EACH or not _all_are_here(workers):
            if time.monotonic() >= deadline:
                raise TimeoutError(f"timed out waiting for all {workers} workers to join")
            time.sleep(0.05)
        results = [producer.submit(Message(topic, b"%d" % number)) for number in range(*share)]
        sent = len({result.result(60).message_id for result in results})
        read = [int(message.body) for message in consumer.messages(idle_timeout_s=_IDLE_S)]
    return {"pid": os.getpid(), "sent": sent, "read": read}


def _all_are_here(workers: int) -> bool:
    with Admin() as admin:
        found = admin.consumer_connections("web")
    return found is not None and len(found.connections) == workers


def app(environ: dict[str, Any], start_response: Any) -> list[bytes]:
    """Call `work` for a WSGI request with the path `/first/stop`."""
    first, stop = environ["PATH_INFO"].strip("/").split("/")
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps(work((int(first), int(stop)))).encode()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "kinds", nargs="*", metavar="KIND", help=f"any of {', '.join(KINDS)} (default: all)"
    )
    parser.add_argument("--messages", type=int, default=10_000)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--inside", choices=KINDS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    step = -(-options.messages // options.workers)
    shares = [(n, min(n + step, options.messages)) for n in range(0, options.messages, step)]
    if options.inside:
        print(json.dumps(_fork(options.inside, shares)))
        return 0
    good = True
    with LocalCluster(replicas=1) as cluster:
        for kind in options.kinds or KINDS:
            cluster.create_topic(kind, queue_count=_QUEUES_EACH * options.workers)
            environment = {"DLEDGER_NAMESERVER": cluster.nameserver, _TOPIC: kind}
            environment[_WORKERS] = str(options.workers)
            command = [sys.executable, __file__, "--inside", kind]
            command += ["--messages", str(options.messages), "--workers", str(options.workers)]
            done = subprocess.run(
                command, env={**os.environ, **environment}, stdout=subprocess.PIPE, check=True
            )
            good &= _judge(kind, options.messages, json.loads(done.stdout))
    return 0 if good else 1


def _fork(kind: str, shares: list[tuple[int, int]]) -> list[dict[str, Any]]:
    context = get_context("fork")
    if kind == "pool":
        with context.Pool(len(shares)) as pool:
            return pool.map(work, shares, chunksize=1)
    if kind == "executor":
        with ProcessPoolExecutor(len(shares), mp_context=context) as executor:
            return list(executor.map(work, shares))
    return _serve(shares)


def _serve(shares: list[tuple[int, int]]) -> list[dict[str, Any]]:
    """Start gunicorn, send one request per worker, and stop it."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        # Reserve the port: the server can bind it, but a bind to port 0 cannot get it.
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return _serve_at(f"127.0.0.1:{held.getsockname()[1]}", shares)


def _serve_at(address: str, shares: list[tuple[int, int]]) -> list[dict[str, Any]]:
    module = Path(__file__)
    command = [sys.executable, "-m", "gunicorn", "--preload", "--workers", str(len(shares))]
    command += ["--bind", address, "--timeout", "300", "--chdir", str(module.parent)]
    server = subprocess.Popen([*command, "--log-level", "warning", f"{module.stem}:app"])

    def send_request(share: tuple[int, int]) -> dict[str, Any]:
        deadline = time.monotonic() + _READY_S
        while True:
            try:
                url = f"http://{address}/{share[0]}/{share[1]}"
                with urllib.request.urlopen(url, timeout=300) as response:
                    found: dict[str, Any] = json.load(response)
                    return found
            except OSError:
                if time.monotonic() >= deadline or server.poll() is not None:
                    raise
                time.sleep(0.05)

    try:
        with ThreadPoolExecutor(len(shares)) as threads:
            return list(threads.map(send_request, shares))
    finally:
        server.terminate()
        server.wait(100)


def _judge(kind: str, count: int, workers: list[dict[str, Any]]) -> bool:
    read = Counter(number for worker in workers for number in worker["read"])
    facts = {
        "workers": len({worker["pid"] for worker in workers}),
        "sent": sum(worker["sent"] for worker in workers),
        "missing": len(set(range(count)) - set(read)),
        "twice": sum(times - 1 for times in read.values()),
    }
    print(json.dumps({"kind": kind, **facts}), flush=True)
    return facts["sent"] == count and not facts["missing"] and not facts["twice"]


if __name__ == "__main__":
    sys.exit(main())
