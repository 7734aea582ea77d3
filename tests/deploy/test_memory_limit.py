"""Test of the memory metrics in a container with a real limit."""

from tests.deploy.shell import run

LIMIT = 256 << 20
PROGRAM = f"""
import os
from broker.monitoring.metrics import host_metrics
from broker.activity.statistics import Counters
from dledger.tls.config import TlsSection

def metric(name):
    families = host_metrics(TlsSection(), Counters(), "a")
    return next(int(each.samples[0].value) for each in families if each.name == name)

def available():
    return metric("dledger_host_memory_available_bytes")

with open("/tmp/cached", "wb") as file:
    for _ in range(32):
        file.write(bytes({LIMIT // 32}))
        os.fsync(file)
print(metric("dledger_host_memory_bytes"), available())
held = []
while available() >= {0.05 * LIMIT} and len(held) < 256:
    held.append(os.urandom({LIMIT // 256}))
print(available())
"""


def test_the_alert_threshold_ignores_the_page_cache_and_precedes_the_kill(image: str) -> None:
    options = [f"--memory={LIMIT}", f"--memory-swap={LIMIT}", "--entrypoint=python"]
    output = run("docker", "run", "--rm", *options, image, "-c", PROGRAM)
    total, with_cache, with_objects = map(int, output.split())
    assert total == LIMIT
    assert with_cache > LIMIT / 2
    assert with_objects < 0.05 * LIMIT
