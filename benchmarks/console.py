"""Cost of the web console with 1,000 topics, 2,000 consumer groups and ten open pages.

    PYTHONPATH=. .venv/bin/python benchmarks/console.py DIRECTORY

Prints the load time of the start page and each broker's CPU usage with and without the open pages,
which are of all kinds that refresh themselves.
Takes three minutes.
"""

import asyncio
import http.cookiejar
import os
import sys
import threading
import time
import urllib.request
from pathlib import Path

from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger import AsyncAdmin, Message
from dledger.model import GroupConfig, MessageQueue
from tests.support.browser import served

TOPICS, GROUPS, QUEUES = 1000, 2000, 4
PAGES = (
    *("/", "/", "/topics", "/groups", "/clients", "/waiting"),
    *("/topic?name=t-1", "/topic?name=t-2", "/group?name=g-1", "/group?name=g-2"),
)
REFRESH_S, MEASURED_S = 5.0, 60.0


async def fill(nameserver):
    """Create topics and consumer groups with offsets. Half of the groups have lag."""
    async with AsyncAdmin(nameserver=nameserver) as admin:
        slots = asyncio.Semaphore(64)

        async def topic(number):
            async with slots:
                await admin.create_topic(f"t-{number}", queue_count=QUEUES)
                await admin.interventions().send(Message(f"t-{number}", b"x"))

        async def group(number):
            name, of = f"g-{number}", f"t-{number % TOPICS}"
            async with slots:
                await admin.create_group(GroupConfig(name=name))
                for queue in range(QUEUES):
                    queue_ref = MessageQueue(of, "broker-a", queue)
                    await admin.set_committed(name, queue_ref, number // TOPICS)

        await asyncio.gather(*map(topic, range(TOPICS)))
        await asyncio.gather(*map(group, range(GROUPS)))


def used_s(pid):
    """Return the CPU time of a process in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def shares(pids, work):
    """Run `work` and return each process's CPU usage, in percent of a core."""
    begun, before = time.monotonic(), [used_s(pid) for pid in pids]
    work()
    took_s = time.monotonic() - begun
    return [100 * (used_s(pid) - was) / took_s for pid, was in zip(pids, before, strict=True)]


def main():
    spec = ClusterSpec(port_base=free_port_base(10))
    with LocalCluster(Path(sys.argv[1]), spec) as cluster:
        asyncio.run(fill(cluster.nameserver))
        pids = [replica.pid for group in cluster.status().groups for replica in group.replicas]
        alone = shares(pids, lambda: time.sleep(MEASURED_S / 2))
        with served(cluster.nameserver) as address:
            time.sleep(REFRESH_S)
            cookies = urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar())
            opener = urllib.request.build_opener(cookies)

            def load(path="/"):
                begun = time.monotonic()
                opener.open(address + path).read()
                return time.monotonic() - begun

            print(f"start page: {load():.2f} s, then {load():.2f} s")

            def refresh_page(path):
                end = time.monotonic() + MEASURED_S
                while time.monotonic() < end:
                    load(path)
                    time.sleep(REFRESH_S)

            def refresh_all_pages():
                pages = [threading.Thread(target=refresh_page, args=(path,)) for path in PAGES]
                for page in pages:
                    page.start()
                for page in pages:
                    page.join()

            watched = shares(pids, refresh_all_pages)
        for pid, before, after in zip(pids, alone, watched, strict=True):
            print(f"broker {pid}: {before:.2f} % of a core alone, {after:.2f} % with pages")


if __name__ == "__main__":
    main()
