"""Test of a cluster created with --secure: TLS on all ports and CLI access without options."""

import os
import re
import socket
import ssl
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[3]


def test_a_secure_plan_works_without_further_configuration(tmp_path):
    number = os.getpid()
    host = f"127.{200 + number % 50}.{number // 50 % 250}.1"
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith("DLEDGER")},
        "PYTHONPATH": str(ROOT),
    }

    def run(*arguments, **more):
        return subprocess.run(
            [sys.executable, "-P", "-m", "cli", *arguments],
            cwd=tmp_path,
            env={**environment, **more},
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )

    def dledger(*arguments, code=0, **more):
        done = run(*arguments, **more)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    dledger("cluster", "init", "--secure", "--hosts", host, "--data", str(tmp_path / "data"))
    folder = tmp_path / "dledger-hosts" / host
    assert (folder / "host.pem").stat().st_mode & 0o077 == 0
    assert (folder / "cluster.toml").stat().st_mode & 0o077 == 0
    assert not (folder / "ca.key").exists()
    # Use the folder in place of this host's /etc/dledger.
    plan = tmp_path / "dledger.toml"
    assert (folder / "dledger.toml").read_text() == plan.read_text()
    plan.write_text(plan.read_text().replace("/etc/dledger", str(folder)))
    dledger("cluster", "start", "--detach", "--timeout", "60")
    try:
        wait_until(lambda: run("doctor").returncode == 0, lambda: run("doctor").stdout)
        assert re.search("broker-a-0 +leader", dledger("status"))
        assert "certificates are valid for" in dledger("doctor")
        dledger("topic", "create", "t")
        dledger("backup", "copy", "--cluster", str(plan), "--replica", "broker-a-0")
        assert (tmp_path / "copy/broker-a/backup.json").exists()
        dledger("backup", "copy", "--cluster", str(plan), "--replica", "broker-a-1", code=2)
        authority = ssl.create_default_context(cafile=str(folder / "ca.pem"))
        for port in (9876, 10911, 8081, 10913):
            with (
                socket.create_connection((host, port), 10) as plain,
                authority.wrap_socket(plain, server_hostname=host) as private,
            ):
                assert private.version() == "TLSv1.3"
        dledger("topic", "list", code=1, DLEDGER_TLS="0")
        dledger("topic", "list", code=1, DLEDGER_ACCESS_KEY="x", DLEDGER_SECRET_KEY="wrong-secret")
    finally:
        dledger("cluster", "stop")
