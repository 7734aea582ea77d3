"""Tests of CLI usage errors, exit codes, nameserver selection and shell completion."""

from __future__ import annotations

import errno
import json
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from cli.__main__ import app, run
from cli.cluster import LocalCluster, check_port_free
from cli.cluster.layout import ClusterSpec, plan
from cli.cluster.local_files import locked, save_layout
from cli.errors import CommandError, PortTakenError, UsageError
from cli.options import nameservers
from dledger.clock import SystemClock
from tests.support.ports import free_port_base


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DLEDGER_NAMESERVER", raising=False)


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (["bogus"], 2, "bogus"),
        (["up", "--replicas", "2"], 2, "--replicas must be 1, 3 or 5"),
        (["up", "--replicas", "many"], 2, "--replicas"),
        (["up", "--groups", "0"], 2, "--broker-groups"),
        (["up", "--port-base", "70000"], 2, "--port-base"),
        (["up", "--flush", "never"], 2, "--flush"),
        (["up", "--unknown"], 2, "--unknown"),
        (["down", "--data", "absent"], 2, "holds no cluster"),
        (["status"], 1, "no nameserver answers at 127.0.0.1:1"),
        (["status", "--nameserver", "127.0.0.1:1"], 1, "127.0.0.1:1"),
        (["status", "--nameserver", "nonsense"], 2, "must be host:port"),
        (["status", "--data", "absent"], 2, "absent holds no cluster"),
        (["doctor", "--nameserver", "nonsense:x"], 2, "must be host:port"),
        (["doctor", "--data", "absent"], 2, "absent holds no cluster"),
        (["config", "show", "--address", "nonsense"], 2, "must be host:port"),
        (["config", "show", "--nameserver", "nonsense"], 2, "must be host:port"),
        (["topic", "list"], 1, "cannot connect to 127.0.0.1:1: Connection refused"),
        (["topic", "order", "t", "--queues", "x"], 2, "GROUP:QUEUES"),
        (["produce"], 2, "TOPIC"),
        (["produce", "t", "absent.txt"], 1, "cannot read absent.txt"),
        (["produce", "t", "--queue", "1", "--shard-key", "k"], 2, "give one of"),
        (["produce", "t", "--queue", "-1"], 2, "--queue"),
        (["produce", "bad name", "/dev/null"], 2, "bad name"),
        (["produce", "", "/dev/null"], 2, "topic"),
        (["broker", "start"], 2, "--config"),
        (["nameserver", "start", "--listen", "9876"], 2, "--listen = '9876': must be host:port"),
    ],
)
def test_an_error_prints_one_line_and_sets_the_exit_code(
    arguments: list[str],
    code: int,
    text: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # An unrelated cluster may be running on the default port.
    monkeypatch.setattr("cli.options.DEFAULT_PORT_BASE", 1)
    # Silence the client's logger, as `main` does: commands report their own errors.
    monkeypatch.setattr(logging.getLogger("dledger.client"), "handlers", [logging.NullHandler()])
    monkeypatch.setattr(logging.getLogger("dledger.client"), "propagate", False)
    assert run(arguments) == code
    printed = capsys.readouterr()
    assert printed.out == ""
    [line] = printed.err.splitlines()
    assert line.startswith("error: ")
    assert text in line


def test_options_that_contradict_the_saved_layout_are_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save_layout(tmp_path / "data", plan(ClusterSpec(replicas=1, port_base=9000)))
    for options, text in (
        (["--replicas", "3"], "--replicas 1, not 3"),
        (["--port-base", "9001"], "--port-base 9000, not 9001"),
        (["--flush", "async"], "--flush sync, not async"),
    ):
        assert run(["up", "--data", "data", *options]) == 2
        assert text in capsys.readouterr().err


def test_an_unwritable_data_directory_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").write_text("")
    assert run(["up", "--detach", "--data", "file/data"]) == 1
    [line] = capsys.readouterr().err.splitlines()
    assert "file" in line


def test_a_port_in_use_is_reported_and_nothing_is_started(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    base = free_port_base()
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        taken.bind(("127.0.0.1", base + 1))
        taken.listen()
        arguments = ["--replicas", "1", "--port-base", str(base), "--data", "data", "--detach"]
        assert run(["up", *arguments]) == 1
        [line] = capsys.readouterr().err.splitlines()
        assert f"port {base + 1} (for clients of broker-a-0) is in use" in line
        with pytest.raises(PortTakenError):
            check_port_free(f"127.0.0.1:{base + 1}", "x")
    assert not (tmp_path / "data" / "cluster.json").exists()


@pytest.mark.skipif(sys.platform != "linux", reason="Linux says which ports connections take")
def test_a_port_in_time_wait_is_explained() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection(listener.getsockname()) as outgoing:
            port = outgoing.getsockname()[1]
        listener.accept()[0].close()
    with pytest.raises(PortTakenError, match=r"or by a connection: .* try again then, or choose"):
        check_port_free(f"127.0.0.1:{port}", "x")


def test_a_privileged_port_is_not_reported_as_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(socket.socket, "bind", refuse)
    with pytest.raises(PortTakenError, match=r"port 80 \(x\) is not permitted to this user"):
        check_port_free("127.0.0.1:80", "x")


def test_a_concurrent_start_is_rejected(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, ClusterSpec(replicas=1, port_base=free_port_base()))
    with locked(tmp_path, SystemClock()), pytest.raises(CommandError, match="another"):
        LocalCluster(tmp_path, cluster.layout.spec).start()


def test_killing_an_unknown_or_stopped_process_fails(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, ClusterSpec(replicas=1, port_base=9000))
    with pytest.raises(UsageError, match="no process broker-z-0"):
        cluster.kill("broker-z-0")
    with pytest.raises(CommandError, match="is not running"):
        cluster.kill("broker-a-0")


def test_precedence_of_nameserver_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert nameservers(None) == "127.0.0.1:9876"
    save_layout(tmp_path / "dledger-data", plan(ClusterSpec(nameservers=2, port_base=9000)))
    assert nameservers(None) == "127.0.0.1:9000;127.0.0.1:9001"
    monkeypatch.setenv("DLEDGER_NAMESERVER", "h:1")
    assert nameservers(None) == "h:1"
    assert nameservers("g:2") == "g:2"


def test_help_of_every_command() -> None:
    runner = CliRunner()
    top = runner.invoke(app, ["--help"])
    assert top.exit_code == 0
    for name in ("up", "down", "status", "produce", "nameserver", "broker"):
        assert name in top.output
        assert runner.invoke(app, [name, "--help"]).exit_code == 0


def test_status_of_a_stopped_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    base = free_port_base()
    save_layout(tmp_path / "data", plan(ClusterSpec(port_base=base)))
    assert run(["status", "--data", "data", "--json"]) == 4
    status = json.loads(capsys.readouterr().out)
    assert status["nameservers"] == [{"address": f"127.0.0.1:{base}", "alive": False}]
    [group] = status["groups"]
    assert (group["name"], group["term"], group["leader"]) == ("broker-a", None, None)
    assert group["replicas"][0] == {
        "id": "broker-a-0",
        "role": None,
        "grpc_address": None,
        "address": f"127.0.0.1:{base + 1}",
        "raft_address": f"127.0.0.1:{base + 2}",
        "pid": None,
        "alive": False,
        "commit_index": None,
        "applied_index": None,
        "durable_index": None,
        "log_bytes": None,
        "member": None,
        "incarnation": None,
        "certificate_days": None,
    }
    assert run(["status", "--data", "data"]) == 4
    assert "leader none" in capsys.readouterr().out


def test_an_explicit_data_directory_overrides_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DLEDGER_NAMESERVER", "10.0.0.1:9876")
    assert nameservers(None) == "10.0.0.1:9876"
    save_layout(tmp_path / "data", plan(ClusterSpec(replicas=1, port_base=9000)))
    assert nameservers(None, Path("data")) == "127.0.0.1:9000"
    assert nameservers("a:1", Path("absent")) == "a:1"
    with pytest.raises(UsageError, match="absent holds no cluster"):
        nameservers(None, Path("absent"))


def test_the_environment_overrides_the_default_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    layout = plan(ClusterSpec(replicas=1, port_base=free_port_base()))
    save_layout(tmp_path / "dledger-data", layout)
    monkeypatch.setenv("DLEDGER_NAMESERVER", "127.0.0.1:1")
    for arguments in (["status"], ["group", "remove-replica", "broker-a", "broker-a-0"]):
        assert run(arguments) == 1
        assert "127.0.0.1:1" in capsys.readouterr().err
    for arguments in (
        ["group", "add"],
        ["group", "add-replica", "broker-a"],
        ["replica", "rebuild", "broker-a-0"],
    ):
        assert run(arguments) == 2
        assert "DLEDGER_NAMESERVER names another cluster" in capsys.readouterr().err
    monkeypatch.setenv("DLEDGER_NAMESERVER", layout.nameserver_addresses)
    assert run(["status"]) == 4
    assert "broker-a-0" in capsys.readouterr().out, "as the directory knows it"


def test_tilde_is_expanded_in_path_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    spec = ClusterSpec(replicas=1, port_base=free_port_base())  # no server listens on these ports
    save_layout(tmp_path / "home" / "data", plan(spec))
    assert run(["status", "--data=~/data"]) == 4
    config = "~/data/broker-a-0/broker.toml"
    assert run(["config", "show", f"--config={config}", "--json"]) == 0
    capsys.readouterr()
    assert run(["produce", "t", "~/absent"]) == 1
    assert "cannot read" in capsys.readouterr().err


def test_a_full_disk_on_stdout_prints_one_error_line() -> None:
    with Path("/dev/full").open("wb") as full:
        done = subprocess.run(
            [sys.executable, "-P", "-m", "cli", "--version"],
            stdout=full,
            stderr=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parents[3])},
            check=False,
            timeout=60,
        )
    assert done.returncode == 1
    assert done.stderr.decode() == "error: cannot write: No space left on device\n"


def test_help_shows_square_brackets() -> None:
    shown = CliRunner().invoke(app, ["group", "add-replica", "--help"]).output
    assert "[[replicas]]" in shown


def commands(
    command: Any, name: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], set[str]]]:
    """Yield each command with its options."""
    if not hasattr(command, "commands"):
        yield name, {option for parameter in command.params for option in parameter.opts}
    for each, inner in getattr(command, "commands", {}).items():
        yield from commands(inner, (*name, each))


def test_every_command_has_a_json_option() -> None:
    found = dict(commands(get_command(app)))
    assert len(found) > 60
    assert [" ".join(name) for name, options in found.items() if "--json" not in options] == []


def test_shells_complete_commands_and_options() -> None:
    for words, position, wanted in (
        ("dledger top", 1, "topic"),
        ("dledger up --det", 2, "--detach"),
    ):
        done = subprocess.run(
            [sys.executable, "-P", "-c", "from cli.main import app; app(prog_name='dledger')"],
            env={
                **os.environ,
                "PYTHONPATH": str(Path(__file__).resolve().parents[3]),
                "COMP_WORDS": words,
                "COMP_CWORD": str(position),
                "_DLEDGER_COMPLETE": "complete_bash",
            },
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        assert done.stdout.split() == [wanted], done.stderr
