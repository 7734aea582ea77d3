"""Tests of deriving missing ACL rules from audit logs, and of secret file ownership."""

from types import SimpleNamespace

from cli.commands import acl, service
from cli.commands.acl import read_denials, still_missing
from dledger.access.policies import Action, make_rule

LOG = """\
2026-12-24 03:00:00,000 WARNING would be refused: user=ann from=10.0.0.1 request=PULL_MESSAGE \
reason=it needs Sub on Topic:orders
2026-12-24 03:01:00,000 WARNING would be refused: user=ann from=10.0.0.1 request=GET_MAX_OFFSET \
reason=it needs Pub or Sub or Get on Topic:orders repeated=7
2026-12-24 03:02:00,000 WARNING refused: user=ann from=10.0.0.1 request=SEND_MESSAGE_V2 \
reason=it needs Pub on Topic:bills
2026-12-24 03:02:00,000 WARNING refused: user=ann from=10.0.0.1 request=GET_ROUTEINFO_BY_TOPIC \
reason=it needs a right to Topic:bills
2026-12-24 03:02:00,000 INFO changed: user=root from=10.0.0.1 granted ann: Pub on Topic:bills
2026-12-24 03:03:00,000 WARNING would be refused: user=(nobody) from=10.0.0.9 request=HEART_BEAT \
reason=no user is named; this cluster needs one repeated=3
2026-12-24 03:04:00,000 WARNING would be refused: user=(nobody) from=10.0.0.9 request=HEART_BEAT \
reason=no user is named; this cluster needs one
a line of something else
""".splitlines()


def test_minimal_rules_are_derived_and_other_denials_are_listed():
    missing, others = still_missing(read_denials(LOG), {"ann": []})
    assert missing == {"ann": {"Topic:bills": {Action.PUB}, "Topic:orders": {Action.SUB}}}
    [nobody] = others
    assert (nobody.user, nobody.source, nobody.last) == (
        "(nobody)",
        "10.0.0.9",
        "2026-12-24 03:04:00,000",
    )


def test_permissions_granted_since_the_denial_are_not_missing():
    rules = [make_rule("Topic:*", ["Sub"]), make_rule("Topic:bills", ["Pub"])]
    assert still_missing(read_denials(LOG), {"ann": rules})[0] == {}


def test_a_deleted_user_needs_no_rules():
    missing, others = still_missing(read_denials(LOG), {})
    assert missing == {}
    assert {each.user for each in others} == {"ann", "(nobody)"}


def test_audit_logs_in_custom_data_directories_are_found(tmp_path, monkeypatch):
    usual, own = tmp_path / "data" / "a" / "audit.log", tmp_path / "disk" / "audit.log.1"
    for path in (usual, own):
        path.parent.mkdir(parents=True)
        path.touch()
    plan = SimpleNamespace(
        data_directory=tmp_path / "data",
        replicas=lambda: ["a", "b"],
        config=lambda name: SimpleNamespace(
            data_directory=usual.parent if name == "a" else own.parent
        ),
    )
    monkeypatch.setattr(acl, "find_plan", lambda: tmp_path)
    monkeypatch.setattr(acl, "read_plan", lambda _path: plan)
    monkeypatch.setattr(acl, "DEFAULT_DATA", tmp_path / "absent")
    assert acl._own_logs() == [usual, own]


def test_secret_files_become_readable_only_by_the_service_user(tmp_path, monkeypatch):
    secret = tmp_path / "credentials.toml"
    secret.touch()
    secret.chmod(0o640)  # as if owned by root and readable by the service's Unix group
    owners = []
    monkeypatch.setattr(service.shutil, "chown", lambda path, user: owners.append((path, user)))
    monkeypatch.setattr("cli.cluster.security_files.secret_files", lambda _plan: [secret])
    monkeypatch.setattr(service, "has_state_directory", lambda _path: True)
    service._chown_files(SimpleNamespace(data_directory=tmp_path), "dledger")
    assert owners == [(secret, "dledger")]
    assert secret.stat().st_mode & 0o777 == 0o600
