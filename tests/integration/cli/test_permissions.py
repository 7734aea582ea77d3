"""Tests of CLI commands run with each role and without any permission."""

import re

import pytest

from cli.acl_roles import ROLES
from cli.errors import ExitCode
from cli.main import run
from dledger import Admin, Message, Producer
from dledger.access.credentials import Credentials, write_credentials
from tests.support.users import cluster_with_users

# Commands that each role must allow on its own. `ID` stands for an offset message ID and `KEY` for
# a message ID.
ROLE_COMMANDS = {
    "monitor": [
        "status",
        "doctor",
        "team list",
        "topic list",
        "topic show orders",
        "topic quota orders",
        "consumer list",
        "consumer progress --group orders-g",
        "dlq list",
        "config show",
        "cluster show",
    ],
    "operator": [
        "status",
        "doctor",
        "config show",
        "team set ops --topics 5",
        "team show ops",
        "team delete ops",
        "group transfer-leader broker-a",
    ],
    "manager": [
        "topic create orders-new --queues 2",
        "topic list",
        "topic show orders-new",
        "topic quota orders-new --messages 1000",
        "topic update orders-new --retention 30d",
        "topic order orders-new",
        "topic extend --broker broker-a",
        "topic delete orders-new --yes",
        "consumer list",
        "consumer progress --group orders-g",
        "consumer reset --group orders-g --topic orders --to earliest",
        "consumer clone --from-group orders-g --to-group orders-h",
        "consumer quota --group orders-g --messages 1000",
        "consumer guard --group orders-g",
        "consumer priority --group orders-g 80",
        "consumer delete --group orders-g --yes",
        "dlq list",
    ],
    "user-manager": [
        "user create orders-ann",
        "user list",
        "user show orders-ann",
        "user rotate orders-ann",
        "user update orders-ann --disable",
        "acl list",
        "user delete orders-ann",
    ],
    "producer": ["topic list", "topic show orders", "produce orders"],
    "consumer": [
        "topic list",
        "topic show orders",
        "consume orders --group orders-g --from earliest --timeout 0.1",
        "consumer progress --group orders-g",
        "message get ID",
        "message get KEY --topic orders",
        "message query orders --key k",
        "message explain ID",
        "dlq list",
        "dlq show orders-g",
    ],
}

# Commands denied to a user without permissions, and the permission each error names.
MISSING_PERMISSIONS = {
    "status": "Get on Cluster:*",
    "doctor": "Get on Cluster:*",
    "topic list": "Get on Cluster:*",
    "topic show orders": "Pub or Sub or Get on Topic:orders",
    "topic create bills": "Pub or Sub or Get on Topic:bills",
    "topic delete orders --yes": "Pub or Sub or Get on Topic:orders",
    "consumer list": "Get on Cluster:*",
    "consumer progress --group orders-g": "Sub or Get on Group:orders-g",
    "consumer reset --group orders-g --topic orders --to earliest": "Group:orders-g",
    "consume orders --group g": "Sub on Group:g",
    "consume orders --group g --queue 0": "Sub",
    "produce orders": "Pub on Topic:orders",
    "message get ID": "Sub on the message's topic",
    "message get KEY --topic orders": "Sub on Topic:orders",
    "message query orders --key k": "Sub on Topic:orders",
    "message explain ID": "Sub on the message's topic",
    "config show": "Get on Cluster:*",
    "cluster show": "Get on Cluster:*",
    "group transfer-leader broker-a": "Update on Cluster:*",
    "dlq list": "Get on Cluster:*",
    "dlq show orders-g": "Group:orders-g",
    "dlq replay orders-g": "Group:orders-g",
    "user create x": "Create on User:x",
    "user delete nobody": "Delete on User:nobody",
    "acl grant nobody Topic:x Pub": "Update on User:nobody",
}


@pytest.fixture(scope="module")
def rights(tmp_path_factory):
    with cluster_with_users(tmp_path_factory.mktemp("users")) as found:
        with Admin(**found.own) as admin:
            admin.create_topic("orders")
        with Producer("p", **found.own) as producer:
            found.sent = producer.send(Message("orders", b"x", keys=["k"]))
        yield found


@pytest.fixture
def dledger(rights, monkeypatch, capfd, tmp_path):
    """Return a function that runs a command as a user and returns its output."""
    monkeypatch.setenv("DLEDGER_NAMESERVER", rights.nameserver)
    lines = tmp_path / "lines"
    lines.write_text("one\n")

    def call(user, line, code=0):
        monkeypatch.setenv("DLEDGER_CREDENTIALS", str(rights.file(user)))
        words = line.replace("ID", rights.sent.offset_message_id).split()
        words = [rights.sent.message_id if word == "KEY" else word for word in words]
        with open(lines) as source:
            monkeypatch.setattr("sys.stdin", source)
            got = run(words)
        out, err = capfd.readouterr()
        assert got == code, f"{line}: {got}\n{out}{err}"
        return out + err

    return call


@pytest.mark.parametrize("role", ROLES)
def test_a_role_is_sufficient_for_its_commands(rights, dledger, role):
    rights.user(role)
    prefix = " --prefix orders" if ROLES[role].under else ""
    dledger("own", f"acl grant {role} --role {role}{prefix}")
    dledger("own", "consume orders --group orders-g --from earliest --timeout 0.1")
    for line in ROLE_COMMANDS[role]:
        dledger(role, line)
    assert rights.refusals(role) == []


@pytest.mark.parametrize("line", MISSING_PERMISSIONS)
def test_a_denial_names_the_missing_permission(rights, dledger, line):
    if "nobody" not in rights.known:
        rights.user("nobody")
    said = dledger("nobody", line, code=ExitCode.FAILED)
    assert re.search(rf"user nobody needs .*{re.escape(MISSING_PERMISSIONS[line])}", said), said


def test_an_unknown_user_gets_an_authentication_error(rights, dledger):
    stranger = Credentials(access_key="stranger", secret_key="some secret")
    write_credentials(rights.file("stranger"), stranger)
    for line in ("topic list", "consume orders --group g", "produce orders", "status", "doctor"):
        said = dledger("stranger", line, code=ExitCode.FAILED)
        assert re.search("user stranger.* (user or secret|user or signature) are wrong", said), said
