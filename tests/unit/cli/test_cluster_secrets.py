"""Tests of `dledger cluster secrets`."""

from typer.testing import CliRunner

from cli.main import app
from dledger.access.credentials import read_credentials
from dledger.tls.pem import read_certificates


def create(directory, *hosts):
    return CliRunner().invoke(app, ["cluster", "secrets", *hosts, "--dir", str(directory)])


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_a_second_run_changes_only_the_certificate(tmp_path):
    servers = tmp_path / "servers"
    assert create(tmp_path, "*.a.example.com").exit_code == 0
    before = contents(servers)
    assert set(before) == {"ca.pem", "host.pem", "cluster.toml", "metrics.token"}
    assert read_credentials(servers / "cluster.toml").seal_key
    assert create(tmp_path, "*.a.example.com, *.b.example.com", "10.0.0.1").exit_code == 0
    assert [name for name, data in contents(servers).items() if data != before[name]] == [
        "host.pem"
    ]
    hosts = read_certificates(servers / "host.pem")[0].hosts
    assert set(hosts) == {"*.a.example.com", "*.b.example.com", "10.0.0.1"}
    assert (servers / "host.pem").stat().st_mode & 0o077 == 0


def test_an_invalid_name_leaves_no_files(tmp_path):
    assert create(tmp_path, "*.{a,b}.example.com").exit_code
    assert not contents(tmp_path)
