"""`dledger service install|remove`: systemd services for this host's servers."""

from __future__ import annotations

import difflib
import os
import shutil
import stat
import sys
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from cli.cluster.layout import PLAN_PATHS
from cli.cluster.systemd import UNIT_FOLDER, is_running, run_tool, systemctl, unit_user
from cli.cluster.systemd_units import UnitSettings, has_state_directory, instance, unit_files
from cli.commands.cluster import HostOption, HostsOption, PlanOption, load
from cli.errors import CommandError, UsageError
from cli.options import JsonOption
from cli.output import print_json, print_line, print_notice
from cli.path_options import directory_option
from dledger.config import read_config_text
from dledger.runtime.private_files import PUBLIC, make_folder, write_atomic

if TYPE_CHECKING:
    from broker.cluster.plan import ClusterPlan

app = typer.Typer(help="Run this host's servers under systemd.", no_args_is_help=True)

COMMAND = Path("/usr/local/bin/dledger")
USER = "dledger"

Root = Annotated[
    Path | None,
    directory_option(
        "--root",
        "Operate on the file system under this directory, such as an image. No "
        "service is started or stopped.",
    ),
]


InstallUser = Annotated[
    str | None,
    typer.Option(
        "--user",
        help=(
            "User that runs the servers; created if missing. Default: the user of the "
            f"installed units, else {USER}."
        ),
    ),
]
PrintOnly = Annotated[bool, typer.Option("--print", help="Print the units and change nothing.")]
ReplacePlan = Annotated[
    bool,
    typer.Option(
        "--replace-plan", help="Overwrite a cluster plan in /etc/dledger that was edited."
    ),
]


@app.command("install")
def install(
    cluster: PlanOption = None,
    hosts: HostsOption = None,
    host: HostOption = None,
    user: InstallUser = None,
    print_only: PrintOnly = False,
    replace_plan: ReplacePlan = False,
    root: Root = None,
    json_output: JsonOption = False,
) -> None:
    """Install, enable and start this host's nameserver and replicas.

    The cluster plan is copied to /etc/dledger, where other commands find the nameservers, and
    `dledger` is put on every user's PATH. Run it again after changing the plan or upgrading
    dledger: changed files are rewritten, and nothing is restarted. If the plan in /etc/dledger has
    been edited, the command shows the difference and stops.
    """
    from cli.cluster.plan_host import PlannedHost, hosts_here

    path, plan = load(cluster, hosts)
    user = user or unit_user("broker", _below(root, UNIT_FOLDER)) or USER
    processes = PlannedHost(plan, path, hosts_here(plan, host)).plans()
    if not processes:
        raise UsageError(f"the cluster plan has no process on {host}")
    program = _program()
    own_plan = PLAN_PATHS[-1]
    units = _units(plan, program, user)
    instances = [instance(process.module, process.name) for process in processes]
    if print_only:
        for name, text in units.items():
            print_line(f"# {UNIT_FOLDER / name}\n{text}")
        print_line(f"# instances: {' '.join(instances)}")
        return
    plan_text = read_config_text(path)
    _check_absolute_path(plan_text)
    for text in plan.advice():
        print_notice(f"warning: {text}")
    installed = _below(root, own_plan)
    if not replace_plan:
        _check_not_edited(installed, plan_text, path)
    if root is None:
        _check_system(program)
        _make_user(user, plan.data_directory)
        _chown_files(plan, user)
        units = _units(plan, program, user)  # the data directory exists now
    _write(installed, plan_text)
    if path.resolve() != installed.resolve():
        _write(_as_installed(installed), plan_text)
    for name, text in units.items():
        _write(_below(root, UNIT_FOLDER / name), text)
    if root is not None:
        systemctl("--root", str(root), "enable", *instances)
        return
    if shutil.which("dledger") is None and not COMMAND.is_symlink():
        COMMAND.symlink_to(program.partition(" ")[0])
    systemctl("daemon-reload")
    systemctl("enable", "--now", *instances)
    if json_output:
        print_json({"started": instances})
        return
    print_line(f"started: {' '.join(instances)}")
    print_line("see them with: systemctl status 'dledger-*'; their log: journalctl -u 'dledger-*'")
    print_line("see the cluster with: dledger status")


@app.command("remove")
def remove(root: Root = None, json_output: JsonOption = False) -> None:
    """Stop and disable this host's services and delete their units. Data and plan are kept."""
    folder = _below(root, UNIT_FOLDER)
    wanted = folder / "multi-user.target.wants"
    instances = sorted(path.name for path in wanted.glob("dledger-*@*.service"))
    if instances:
        systemctl(*(["--root", str(root), "disable"] if root else ["disable", "--now"]), *instances)
    for path in folder.glob("dledger-*@.service"):
        path.unlink()
    if root is None:
        systemctl("daemon-reload")
        if COMMAND.is_symlink() and str(COMMAND.readlink()) == _program():
            COMMAND.unlink()
    if json_output:
        print_json({"removed": instances})
    else:
        print_line(f"removed: {' '.join(instances) or 'nothing was installed'}")


def _units(plan: ClusterPlan, program: str, user: str) -> dict[str, str]:
    """Return this host's unit files by name."""
    folders = [plan.config(each).data_directory for each in plan.replicas()]
    settings = UnitSettings(
        program=program,
        plan=PLAN_PATHS[-1],
        data=plan.data_directory,
        user=user,
        folders=[each for each in folders if not each.is_relative_to(plan.data_directory)],
    )
    return unit_files(settings)


def _chown_files(plan: ClusterPlan, user: str) -> None:
    """Make the service user the owner of the secrets and the data directory."""
    from cli.cluster.security_files import secret_files

    for secret in secret_files(plan):
        secret.chmod(stat.S_IMODE(secret.stat().st_mode) & ~0o077)  # only its owner may read it
        shutil.chown(secret, user)
    if not has_state_directory(plan.data_directory):
        _make_public_folder(plan.data_directory.parent)
        make_folder(plan.data_directory)
        shutil.chown(plan.data_directory, user, user)


def _check_absolute_path(plan_text: str) -> None:
    """Require an absolute `data_directory`, so that services and commands agree on it.

    Raises:
        UsageError: The path depends on the user or the working directory.
    """
    named = tomllib.loads(plan_text).get("data_directory")
    if isinstance(named, str) and not named.strip().startswith("/"):
        raise UsageError(
            f"data_directory = {named!r} must be an absolute path, such as /var/lib/dledger"
        )


def _program() -> str:
    """Return the command that the services run."""
    beside = Path(sys.executable).parent / "dledger"
    if beside.is_file():
        return str(beside)
    return f"{sys.executable} -P -m dledger"


def _check_system(program: str) -> None:
    """Check that services can be installed and started on this host."""
    if not is_running():
        raise CommandError(
            "systemd does not run here; use `dledger cluster start`, or --print for the units"
        )
    if os.geteuid() != 0:
        raise CommandError("installing services needs root")
    file = Path(program.partition(" ")[0])
    for path in (file, *file.resolve().parents, *file.parents):
        if not path.stat().st_mode & 0o001:
            raise UsageError(
                f"other users cannot read {path}, where the program is installed: install it "
                "elsewhere, such as in /opt/dledger, or name a user who can with --user"
            )


def _make_user(name: str, home: Path) -> None:
    import pwd  # Windows has no such module

    try:
        pwd.getpwnam(name)
    except KeyError:
        if shutil.which("useradd") is None:
            raise CommandError(
                f"there is no user {name}; create it, or choose another with --user"
            ) from None
        options = ["--system", "--user-group", "--no-create-home", "--shell", "/usr/sbin/nologin"]
        run_tool(["useradd", *options, "--home-dir", str(home), name])
        print_notice(f"user {name} was created")


def _below(root: Path | None, path: Path) -> Path:
    return path if root is None else root / path.relative_to("/")


def _check_not_edited(installed: Path, text: str, source: Path) -> None:
    """Refuse to overwrite an installed plan that was edited in place.

    Raises:
        CommandError: It differs both from `text` and from the last installed version.
    """
    if not installed.exists():
        return
    held = read_config_text(installed)
    before = _as_installed(installed)
    if held == text or (before.exists() and read_config_text(before) == held):
        return
    lines = difflib.unified_diff(
        held.splitlines(), text.splitlines(), str(installed), str(source), n=1, lineterm=""
    )
    raise CommandError(
        f"{installed} was edited, and installing {source} would undo the edits:\n"
        + "\n".join(lines)
        + f"\nto keep the edits: --cluster {installed}; to overwrite them: --replace-plan"
    )


def _as_installed(path: Path) -> Path:
    """Return the path of the pristine copy of the last installed plan."""
    return path.with_name(f".{path.name}.installed")


def _write(path: Path, text: str) -> None:
    """Write a world-readable file if its content differs."""
    _make_public_folder(path.parent)
    if not path.exists() or read_config_text(path) != text:
        write_atomic(path, text.encode(), PUBLIC)
        print_notice(f"{path} was written")
    elif path.stat().st_mode & PUBLIC != PUBLIC:  # copied here with a stricter mode
        path.chmod(PUBLIC)


def _make_public_folder(path: Path) -> None:
    for level in reversed((path, *path.parents)):
        if not level.exists():
            level.mkdir()
            level.chmod(0o755)  # root's umask may be stricter
