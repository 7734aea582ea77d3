"""Tests of the choice and validation of the source replica in `dledger backup`."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from broker.backup import create, generations, restore
from broker.backup.files import BackupError, moment_text
from cli.commands import backup
from cli.errors import CommandError, UsageError
from cli.operations import backup_run
from dledger.client.sync import admin
from dledger.errors import NotPermittedError


def settings(name):
    return SimpleNamespace(
        replica_id=name,
        broker_name="g",
        nameservers=[],
        data_directory=name,
        replica=SimpleNamespace(address=name),
        replicas=[SimpleNamespace(id=n, address=n, standby=False) for n in "abc"],
    )


@pytest.fixture
def running(monkeypatch):
    """Return the runtime info of the reachable replicas; `a` is the leader."""
    found = {
        name: {
            "raftServing": str(name == "a").lower(),
            "replicaId": name,
            "commitIndex": "7",
            "durableIndex": "7",
            "raftTerm": "1",
            "raftLeader": "a",
            "raftVoters": "a;b;c",
        }
        for name in "abc"
    }
    monkeypatch.setattr(backup.probe, "broker_runtime", found.get)
    return found


def source(earlier):
    chosen, leader, _ = backup._source("g", [settings(name) for name in "abc"], earlier)
    assert leader["commitIndex"] == "7"
    return chosen.replica_id


def test_an_earlier_backup_is_continued_from_the_same_replica(running):
    assert source("") == "a"
    assert source("b") == "b"
    del running["b"]
    assert source("b") == "a"  # the backup then reports that it cannot continue


def test_a_silent_replica_is_asked_once(running, monkeypatch):
    del running["c"]
    for table in running.values():
        table["raftMembers"] = "a=a;b=b;c=c;added=d"
    asked = []
    monkeypatch.setattr(
        backup.probe,
        "broker_runtime",
        lambda address: asked.append(address) or running.get(address),
    )
    assert source("") == "a"
    assert sorted(asked) == ["a", "b", "c", "d"]


def test_a_backup_requires_a_leader(running):
    del running["a"]
    with pytest.raises(CommandError, match="no leader"):
        source("b")


def test_a_survivor_backup_waits_for_the_leader_to_step_down(running, monkeypatch, tmp_path):
    """The backup is rejected if the leader does not step down."""
    now = [0.0]

    def sleep(seconds):
        now[0] += seconds
        if now[0] >= steps_down_s:
            running["a"]["raftServing"] = "false"

    monkeypatch.setattr(backup, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=sleep))
    monkeypatch.setattr(create, "back_up_survivor", lambda *_, **__: 1 / 0)
    monkeypatch.setattr(create, "check_source", lambda *_: None)
    found = settings("a")
    steps_down_s = 2.0
    with pytest.raises(ZeroDivisionError):
        backup._back_up_survivor("a", tmp_path, [found])
    assert now[0] == steps_down_s
    running["a"]["raftServing"] = "true"
    steps_down_s = float("inf")
    with pytest.raises(CommandError, match="has a leader, a"):
        backup._back_up_survivor("a", tmp_path, [found])


@pytest.mark.parametrize("others", ["unreachable", "in a later term"])
def test_a_leader_that_no_majority_confirms_is_rejected(running, others):
    for name in "bc":
        if others == "unreachable":
            del running[name]
        else:
            running[name]["raftTerm"] = "2"
    with pytest.raises(CommandError, match="only 1 of 3 voters"):
        source("")


def test_a_leader_that_was_added_later_is_found(running):
    running["d"] = {**running["a"], "replicaId": "d", "raftVoters": "b;c;d"}
    del running["a"]
    running["b"]["raftMembers"] = "b=b;c=c;d=d"
    assert source("") == "b"


@pytest.fixture
def back_up(monkeypatch, tmp_path):
    """Return a function that runs `dledger backup` on `b` and returns the copy options."""

    monkeypatch.setattr(create, "check_source", lambda *_: None)

    def run():
        taken = {}

        def take_backup(*_, **options):
            taken.update(options)
            return SimpleNamespace(
                replica_id="b", last_index=7, cut=None, taken_ms=0, copies={}, clock_errors={}
            )

        client = SimpleNamespace(replicas=lambda _: None)
        monkeypatch.setattr(admin, "Admin", lambda **_: nullcontext(client))
        monkeypatch.setattr(create, "take_backup", take_backup)
        monkeypatch.setattr(backup, "_with_live_retention", lambda settings: settings)
        monkeypatch.setattr(backup_run, "run_admin", lambda *_, **__: {"other"})
        monkeypatch.setattr(backup_run, "amend_manifest", lambda _, manifest, **__: manifest)
        monkeypatch.setattr(backup, "_configs", lambda *_: [settings("b")])
        backup.backup(tmp_path)
        return taken

    return run


def test_the_reported_time_lies_between_two_commit_indexes(running, back_up, monkeypatch):
    def time():
        for table in running.values():
            table["commitIndex"] = "7"
        return 1000.0

    for table in running.values():
        table["commitIndex"] = "6"
    monkeypatch.setattr(backup, "time", SimpleNamespace(time=time, monotonic=lambda: 0))
    taken = back_up()
    assert taken["taken_ms"] == 1_000_000
    assert (taken["earlier_index"], taken["commit_index"], taken["commit_term"]) == (6, 7, 1)


@pytest.mark.parametrize(
    ("wrong", "error_ms"), [("", 0), ("c", 0), ("a", 5000), ("bc", 5000), ("abc", 5000)]
)
def test_the_hosts_clock_is_compared_with_the_leaders_and_the_majoritys(
    running, back_up, monkeypatch, wrong, error_ms
):
    for name, table in running.items():
        table["wallClockMs"] = str(1_000_000 + 5000 * (name in wrong))
    monkeypatch.setattr(backup, "time", SimpleNamespace(time=lambda: 1000.0, monotonic=lambda: 0))
    assert back_up()["clock_error_ms"] == error_ms


def test_the_earlier_commit_index_is_asked_of_the_leader_alone(running, monkeypatch):
    asked = []
    running["b"]["commitIndex"] = "5"
    monkeypatch.setattr(backup.probe, "broker_runtime", lambda n: asked.append(n) or running.get(n))
    assert (backup._committed_index([settings("b")]), asked) == (7, ["b", "a"])
    del running["a"]
    assert backup._committed_index([settings("a"), settings("b")]) == 5


@pytest.mark.parametrize("sign", [{"commitIndex": "5"}, {"raftLeader": ""}])
def test_a_follower_with_a_long_but_divergent_log_is_rejected(running, back_up, monkeypatch, sign):
    running["b"].update(durableIndex="9", **sign)
    monkeypatch.setattr(backup, "SETTLE_S", -1.0)
    with pytest.raises(CommandError, match="too far behind"):
        back_up()


def test_restore_does_not_omit_a_group_whose_backup_is_unfinished(monkeypatch, tmp_path):
    for name in ("broker-a", "broker-b"):
        (tmp_path / "backup" / name / "log").mkdir(parents=True)
    monkeypatch.setattr(
        generations, "newest_manifest", lambda path: object() if path.name == "broker-a" else None
    )
    monkeypatch.setattr(backup, "_configs", lambda *_: [])
    with pytest.raises(CommandError, match="broker-b is an unfinished backup"):
        backup.restore(tmp_path / "backup", data=tmp_path / "new")


def test_restore_names_the_broker_groups_that_the_plan_lacks(monkeypatch, tmp_path, capsys):
    for name in ("g", "other"):
        (tmp_path / name / "log").mkdir(parents=True)
    cut = SimpleNamespace(taken_ms=1, groups=[])
    manifest = SimpleNamespace(retired_ms=None, taken_ms=1, member_ms=0, known_ms=0, cut=cut)
    planned = SimpleNamespace(replicas=lambda: "a", config=settings)
    monkeypatch.setattr(generations, "newest_manifest", lambda _: manifest)
    monkeypatch.setattr(backup, "_configs", lambda *_: [])
    monkeypatch.setattr(backup, "read_plan", lambda _: planned)
    backup.restore(tmp_path, cluster=tmp_path / "new.toml")
    assert capsys.readouterr().err.splitlines() == [
        "not restored, because the plan lacks them: other",
    ]


@pytest.mark.parametrize("hours", [1, 72, 720])
def test_restore_warns_of_a_shorter_retention(capsys, hours):
    replica = SimpleNamespace(broker_name="g", store=SimpleNamespace(retention_hours=72))
    manifest = SimpleNamespace(retentions={hours * 3_600_000: 1})
    backup._warn_of_shorter_retention({"g": manifest}, [replica] * 3)
    assert capsys.readouterr().err.count(f"g had store.retention_hours={hours},") == (hours > 72)


def test_a_restore_is_undone_if_a_backup_updates_its_folder(monkeypatch, tmp_path):
    discarded, replica = [], settings("a")
    monkeypatch.setattr(restore, "restore_replica", lambda *_, **__: None)
    monkeypatch.setattr(restore, "discard_restored", discarded.append)
    monkeypatch.setattr(generations, "newest_manifest", lambda _: "updated")
    with pytest.raises(BackupError, match="restore it again"):
        backup._restore_all(tmp_path, {"g": "checked"}, [replica], None, is_quiet=True)
    assert discarded == [replica]


async def test_a_user_who_may_not_hold_back_commits_gets_a_backup_without_a_cut(capsys):
    async def refuse(*_):
        raise NotPermittedError(16, "user cron needs Update")

    client = SimpleNamespace(migration=lambda: SimpleNamespace(hold_commits=refuse))
    assert await backup_run._take_cuts(client, ["g"]) == {}
    assert "needs Update" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("known_before", "is_recorded", "retired_ms"),
    [({"a"}, True, 7), ({"a", "b"}, True, None), ({"a"}, False, None)],
)
def test_a_run_without_a_cut_marks_a_group_that_was_retired_before_it(
    monkeypatch, tmp_path, known_before, is_recorded, retired_ms
):
    (tmp_path / "b" / "log").mkdir(parents=True)
    manifests = {
        name: SimpleNamespace(taken_ms=7, cut=None, retired_ms=None, copies={}, clock_errors={})
        for name in "ab"
    }
    responses = iter([known_before, {"a"}, {}])

    def amend(_, manifest, **changes):
        vars(manifest).update(changes)
        return manifest

    monkeypatch.setattr(backup_run, "run_admin", lambda *_, **__: next(responses))
    monkeypatch.setattr(backup_run, "read_manifest", lambda folder: manifests[folder.name])
    monkeypatch.setattr(backup_run, "amend_manifest", amend)
    monkeypatch.setattr(backup_run, "was_retired", lambda *_: is_recorded)
    backup_run.back_up_groups(tmp_path, ["a"], "", manifests.get)
    assert manifests["b"].retired_ms == retired_ms


def test_the_replicas_of_one_restore_get_the_same_time(monkeypatch, tmp_path):
    times = []
    monkeypatch.setattr(backup, "time", SimpleNamespace(time=iter([5, 9]).__next__))
    monkeypatch.setattr(
        restore, "restore_replica", lambda *_, **it: times.append(it["restored_ms"])
    )
    backup._restore_all(tmp_path, {"g": None}, [settings("a"), settings("b")], None, is_quiet=True)
    assert times == [5000, 5000]


def test_clock_errors_are_ignored_only_on_request_and_with_a_time(monkeypatch, tmp_path):
    (tmp_path / "g" / "log").mkdir(parents=True)
    manifest = SimpleNamespace(retired_ms=None, taken_ms=1, member_ms=0, known_ms=0, cut=None)
    found = []
    monkeypatch.setattr(generations, "newest_manifest", lambda _: manifest)
    monkeypatch.setattr(backup, "_configs", lambda *_: [settings("a")])
    monkeypatch.setattr(backup, "_check_not_running", lambda _: None)
    monkeypatch.setattr(backup, "_warn_of_shorter_retention", lambda *_: None)
    monkeypatch.setattr(
        restore, "restore_replica", lambda *_, **it: found.append(it["ignores_clock_errors"])
    )
    monkeypatch.setattr(backup, "print_json", lambda _: None)
    backup.restore(tmp_path, until="2026-01-31T12:00Z", json_output=True)
    backup.restore(tmp_path, until="2026-01-31T12:00Z", json_output=True, ignores_clock_errors=True)
    assert found == [False, True]
    with pytest.raises(UsageError, match="requires --until"):
        backup.restore(tmp_path, ignores_clock_errors=True)


def test_a_printed_time_is_parsed_to_the_same_millisecond():
    times = [*range(2_150_000_000_000, 2_150_000_001_000)]  # in 2038, where floats round down
    assert [backup._until_ms(moment_text(each), False) for each in times] == times
