"""`dledger up` starts the web console beside its cluster, and `dledger down` stops it."""

import subprocess
import sys
import urllib.error
import urllib.request

import pytest

from cli.cluster.processes import server_environment
from cli.main import run
from cli.web.background import PORT_OFFSET
from tests.support.ports import free_port_base


def test_the_console_lives_as_long_as_the_cluster(tmp_path):
    first = free_port_base(PORT_OFFSET + 5)
    data, address = f"--data={tmp_path / 'data'}", f"http://127.0.0.1:{first}/"
    ports = f"--port-base={first + PORT_OFFSET}"
    try:
        command = [sys.executable, "-P", "-m", "cli", "up", "--detach", "--console", data, ports]
        done = subprocess.run(
            [*command, "--replicas=1"], capture_output=True, env=server_environment(), check=True
        )
        assert address in done.stderr.decode()
        with urllib.request.urlopen(address, timeout=30) as answer:
            assert "<title>Overview · dledger</title>" in answer.read().decode()
    finally:
        assert run(["down", data]) == 0
    with pytest.raises(urllib.error.URLError):
        urllib.request.urlopen(address, timeout=5)
