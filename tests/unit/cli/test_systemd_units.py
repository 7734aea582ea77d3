"""Tests of the generated systemd units and of `dledger service install`."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from cli.cluster.plan_builder import PlanSpec, make_plan, plan_text
from cli.cluster.systemd_units import UnitSettings, unit_files
from cli.main import run


def units(tmp_path: Path, data: str = "/var/lib/dledger") -> dict[str, str]:
    program = tmp_path / "dledger"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    settings = UnitSettings(
        program=str(program), plan=Path("/etc/dledger/dledger.toml"), data=Path(data), user="root"
    )
    return unit_files(settings)


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_units_pass_systemd_verification(tmp_path: Path) -> None:
    names = []
    for name, text in units(tmp_path).items():
        path = tmp_path / name.replace("@", "@x")
        path.write_text(text)
        names.append(str(path))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", *names],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "SYSTEMD_LOG_LEVEL": "warning"},
    )
    complaints = [line for line in done.stderr.splitlines() if "dledger" in line]
    assert (done.returncode, complaints) == (0, []), done.stderr


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_units_have_a_low_security_exposure_score(tmp_path: Path) -> None:
    for name, text in units(tmp_path).items():
        path = tmp_path / name.replace("@", "@x")
        path.write_text(text.replace("User=root", "User=nobody"))
        done = subprocess.run(
            ["systemd-analyze", "security", "--offline=true", "--threshold=29", str(path)],
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout[-300:] + done.stderr


def test_a_custom_data_directory_stays_writable(tmp_path: Path) -> None:
    data = tmp_path / "disk"
    data.mkdir()
    for text in units(tmp_path, str(data / "mq")).values():
        assert f"ReadWritePaths=-{data}\n" in text


def test_state_directory_is_set_only_for_data_under_var_lib(tmp_path: Path) -> None:
    for text in units(tmp_path).values():
        assert "StateDirectory=dledger\n" in text
    for text in units(tmp_path, "/data/dledger").values():
        assert "StateDirectory" not in text


def test_install_with_root_writes_units_plan_and_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if shutil.which("systemctl") is None:
        pytest.skip("systemd is not installed")
    monkeypatch.chdir(tmp_path)
    Path("dledger.toml").write_text(plan_text(make_plan(PlanSpec(hosts=["127.0.0.1"]))))
    root = tmp_path / "root"
    assert run(["service", "install", "--root", str(root), "--user", "mq"]) == 0
    assert run(["service", "install", "--root", str(root)]) == 0
    folder = root / "etc/systemd/system"
    assert "User=mq\n" in (folder / "dledger-broker@.service").read_text()
    wanted = {path.name for path in (folder / "multi-user.target.wants").iterdir()}
    assert wanted == {
        "dledger-broker@broker-a-0.service",
        "dledger-nameserver@nameserver-0.service",
    }
    assert (root / "etc/dledger/dledger.toml").read_text() == Path("dledger.toml").read_text()
    assert run(["service", "remove", "--root", str(root)]) == 0
    assert not list(folder.rglob("dledger*"))


def test_an_edited_plan_is_not_overwritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if shutil.which("systemctl") is None:
        pytest.skip("systemd is not installed")
    monkeypatch.chdir(tmp_path)
    root = tmp_path / "root"
    own, installed = Path("dledger.toml"), root / "etc/dledger/dledger.toml"
    install = ["service", "install", "--root", str(root)]
    first = plan_text(make_plan(PlanSpec(hosts=["127.0.0.1"])))
    own.write_text(first)
    assert run(install) == 0
    own.write_text(first + "# a change where it was made\n")
    assert run(install) == 0
    assert installed.read_text() == own.read_text()
    edited = first + "\n[broker.store]\nretention_hours = 100.0\n"
    installed.write_text(edited)
    capsys.readouterr()
    assert run(install) == 1
    assert installed.read_text() == edited
    told = capsys.readouterr().err
    assert "-retention_hours = 100.0" in told
    assert "+# a change where it was made" in told
    assert run([*install, "--cluster", str(installed)]) == 0
    assert run(install) == 1  # the edit stays protected after it is installed
    assert installed.read_text() == edited
    installed.write_text(edited + "# again\n")
    assert run([*install, "--replace-plan"]) == 0
    assert installed.read_text() == own.read_text()
