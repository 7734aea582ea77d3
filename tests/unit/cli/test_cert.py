"""Tests of `dledger cert`: created files, their permissions and `cert show` output."""

from __future__ import annotations

import json
import ssl

import pytest

from cli.errors import ExitCode
from cli.main import run
from dledger.tls.contexts import server_context
from tests.support.certificates import EXPIRED_DAYS, Certificates


def shown(capsys, *files) -> list[dict]:
    assert run(["cert", "show", "--json", *map(str, files)]) == 0
    return json.loads(capsys.readouterr().out)


def test_create_writes_a_ca_and_server_and_client_certificates(tmp_path, capsys):
    directory = tmp_path / "certificates"
    command = ["cert", "create", "mq-1.example,10.0.0.1", "mq-2.example", "--client", "shop"]
    assert run([*command, "--dir", str(directory)]) == 0
    names = ["ca.key", "ca.pem", "mq-1.example.pem", "mq-2.example.pem", "shop.pem"]
    assert sorted(path.name for path in directory.iterdir()) == names
    modes = {path.name: path.stat().st_mode & 0o777 for path in directory.iterdir()}
    assert modes.pop("ca.pem") == 0o644
    assert set(modes.values()) == {0o600}
    capsys.readouterr()
    ca, first, client = shown(
        capsys, *(directory / name for name in (names[1], names[2], names[4]))
    )
    assert (ca["kind"], ca["hasKey"]) == ("authority", False)
    assert (first["kind"], first["hosts"]) == ("server", ["mq-1.example", "10.0.0.1"])
    assert (client["kind"], client["hosts"], client["hasKey"]) == ("client", [], True)
    assert first["signedBy"] == ca["name"]
    server_context(directory / "mq-1.example.pem")
    ssl.create_default_context(cafile=directory / "ca.pem")


def test_repeating_create_renews_the_certificate_and_keeps_the_ca(tmp_path, capsys):
    command = ["cert", "create", "mq", "--dir", str(tmp_path), "--days", "7"]
    assert run(command) == 0
    authority, certificate = ((tmp_path / name).read_bytes() for name in ("ca.pem", "mq.pem"))
    assert run(command) == 0
    assert (tmp_path / "ca.pem").read_bytes() == authority
    assert (tmp_path / "mq.pem").read_bytes() != certificate
    capsys.readouterr()
    assert run(["cert", "show", str(tmp_path / "mq.pem")]) == 0
    assert "6 days left" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ([], "name at least one HOST"),
        (["a", "a"], "a is named twice"),
        (["ca"], "cannot be used as the certificate's file name"),
        (["../x"], "cannot be used as the certificate's file name"),
        ([" , "], "names no host"),
        (["not a host"], "must be an ASCII host name"),
    ],
)
def test_invalid_hosts_are_rejected_before_any_file_is_written(tmp_path, capsys, arguments, text):
    directory = tmp_path / "certificates"
    assert run(["cert", "create", *arguments, "--dir", str(directory)]) == ExitCode.USAGE
    assert text in capsys.readouterr().err
    assert not directory.exists()


def test_show_reports_an_expired_certificate(tmp_path, capsys):
    path = Certificates(tmp_path).file(days=EXPIRED_DAYS)
    assert run(["cert", "show", str(path)]) == ExitCode.FAILED
    out, err = capsys.readouterr()
    assert "EXPIRED" in out
    assert str(path) in err


def test_show_rejects_a_file_with_only_a_private_key(tmp_path, capsys):
    path = tmp_path / "key.pem"
    path.write_bytes(Certificates(tmp_path).authority.key)
    assert run(["cert", "show", str(path)]) == ExitCode.USAGE
    assert "holds a private key and no certificate" in capsys.readouterr().err
