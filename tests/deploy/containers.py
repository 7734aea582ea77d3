"""What the tests of Docker and Compose share: their page, and clients in and outside containers."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from tests.deploy.manual import blocks
from tests.deploy.shell import run

PAGE = "operations/containers.md"


def follow(heading: str, block: int = 0) -> str:
    """Run a code block of the page."""
    return run("bash", "-ec", blocks(PAGE, heading)[block], timeout_s=1200)


def inspect(container: str, field: str) -> str:
    return run("docker", "inspect", "--format", "{{." + field + "}}", container)


def python_in(network: str, image: str, nameserver: str) -> list[str]:
    """Return the command for a `Load` in a container of its own."""
    options = f"--rm -i --no-healthcheck --network {network} -e DLEDGER_NAMESERVER={nameserver}"
    return ["docker", "run", *options.split(), "--entrypoint", "python", image]


@contextlib.contextmanager
def on_loopback(*names: str) -> Iterator[None]:
    """Map names to 127.0.0.1 in the isolated machine's hosts file."""
    hosts = Path("/etc/hosts")
    before = hosts.read_text()
    hosts.write_text(f"{before}127.0.0.1 {' '.join(names)}\n")
    try:
        yield
    finally:
        hosts.write_text(before)
