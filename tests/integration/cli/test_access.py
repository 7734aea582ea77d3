"""Tests of `dledger user` and `dledger acl` against a broker with authentication."""

from __future__ import annotations

import json

import pytest

from cli.commands import user
from cli.errors import ExitCode
from cli.main import run
from dledger import Message, Producer
from dledger.access.credentials import make_credentials, read_credentials, write_credentials
from dledger.errors import DLedgerError, RequestTimeoutError
from dledger.testing import LocalCluster


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    own = tmp_path / "own.toml"
    write_credentials(own, make_credentials())
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(own))
    with LocalCluster(replicas=1, settings={"access": {"credentials": str(own)}}) as running:
        monkeypatch.setenv("DLEDGER_NAMESERVER", running.nameserver)
        yield running


def test_user_lifecycle(cluster, tmp_path, capsys):
    def dledger(*arguments, code=0):
        assert run(arguments) == code, capsys.readouterr()
        return capsys.readouterr().out

    def may_send(secret):
        with Producer("p", access_key="ann", secret_key=secret) as producer:
            try:
                producer.send(Message("orders", b"x"))
            except DLedgerError:
                return False
            return True

    dledger("topic", "create", "orders")
    secret = dledger("user", "create", "ann").strip()
    assert not may_send(secret)
    dledger("acl", "grant", "ann", "Topic:ord*", "Pub", "--from", "127.0.0.0/8")
    assert may_send(secret)
    assert secret not in dledger("user", "show", "ann", "--json")
    [listed] = json.loads(dledger("acl", "list", "--json"))
    rule = {"resource": "Topic:ord*", "actions": ["Pub"], "from": ["127.0.0.0/8"], "allow": True}
    assert listed["rules"] == [rule]

    file = tmp_path / "ann.toml"
    assert dledger("user", "rotate", "ann", "--grace", "10m", "--out", str(file)) == ""
    assert file.stat().st_mode & 0o777 == 0o600
    new = read_credentials(file).secret_key
    assert new != secret
    assert may_send(new)
    assert may_send(secret)  # still valid during the grace period
    dledger("user", "rotate", "ann", "--grace", "0", "--out", str(file), code=ExitCode.USAGE)
    assert read_credentials(file).secret_key == new

    dledger("user", "update", "ann", "--disable")
    assert not may_send(new)
    dledger("user", "update", "ann", "--enable")
    dledger("acl", "revoke", "ann", "Topic:ord*")
    assert not may_send(new)
    dledger("user", "delete", "ann")
    assert json.loads(dledger("user", "list", "--json")) == []
    dledger("user", "show", "ann", code=ExitCode.FAILED)


def test_a_second_grant_reports_the_rule_it_replaces(cluster, capsys):
    def grant(*words, code=0):
        assert run(["acl", "grant", "bob", *words]) == code
        return capsys.readouterr().err

    def held():
        assert run(["user", "show", "bob", "--json"]) == 0
        rules = json.loads(capsys.readouterr().out)["rules"]
        return {rule["resource"]: set(rule["actions"]) for rule in rules}

    assert run(["user", "create", "bob"]) == 0
    assert "bob may now: Pub on Topic:t\n" in grant("topic:t", "Pub")
    said = grant("Topic:t", "Sub")
    assert "bob may now: Sub on Topic:t\n" in said
    assert "replaced the earlier rules: Pub on Topic:t" in said
    assert "replaced" not in grant("Topic:t", "Pub", "--add")
    assert held() == {"Topic:t": {"Pub", "Sub"}}
    # Roles are additive, in any order.
    grant("--role", "producer", "--prefix", "orders")
    grant("--role", "consumer", "--prefix", "orders*")
    assert held() == {
        "Topic:t": {"Pub", "Sub"},
        "Topic:orders*": {"Pub", "Sub"},
        "Group:orders*": {"Sub"},
    }
    for wrong in (
        ["Topic:t"],
        ["--role", "producer"],
        ["--role", "monitor", "--prefix", "x"],
        ["--role", "king"],
        ["--role", "monitor", "--deny"],
    ):
        grant(*wrong, code=ExitCode.USAGE)
    assert run(["acl", "grant", "nobody", "--role", "monitor"]) == ExitCode.FAILED


def test_the_secret_is_printed_even_if_the_outcome_is_unknown(monkeypatch, capsys):
    def change(_nameserver, _work):
        raise RequestTimeoutError("no answer")

    monkeypatch.setattr(user, "change", change)
    assert run(["user", "create", "ann"]) == ExitCode.UNKNOWN
    assert len(capsys.readouterr().out.strip()) > 20
