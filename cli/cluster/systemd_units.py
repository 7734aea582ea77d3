"""systemd's units for the processes of a cluster's plan. Pure.

There is one template for each kind of server, and an instance for each process of a host:
`dledger-broker@broker-a-0`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

STATE_ROOT = Path("/var/lib")
# Of the servers' own limits: a replica holds up to one file for each client, and its log.
FILES_MAX = 1_048_576

_BROKER = """\
[Unit]
Description=dledger broker replica %i
Wants=network-online.target
After=network-online.target time-sync.target
RequiresMountsFor={data}
# A replica whose group needs it comes back however often it ended.
StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart={program} broker start --cluster {plan} --replica %i
{common}# After a power cut the state is made anew from the log, which may take a while.
TimeoutStartSec=1h
# It hands the leadership over, answers what is under way and closes its files.
TimeoutStopSec=60s

[Install]
WantedBy=multi-user.target
"""

_NAMESERVER = """\
[Unit]
Description=dledger nameserver %i
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart={program} nameserver start --cluster {plan} --name %i
{common}
[Install]
WantedBy=multi-user.target
"""

_COMMON = """\
User={user}
{state}Restart=on-failure
RestartSec=1s
# What another start does not mend: its configuration is wrong (2), its group left it out (3).
RestartPreventExitStatus=2 3
# The event loop gives the signs of life.
WatchdogSec=30s
LimitNOFILE={files}
# It listens, connects, and writes its data: nothing else of the host is open to it.
UMask=0077
{writable}NoNewPrivileges=yes
CapabilityBoundingSet=
AmbientCapabilities=
PrivateTmp=yes
PrivateDevices=yes
ProtectSystem=strict
# The program may have been installed there.
ProtectHome=read-only
ProtectProc=invisible
ProtectClock=yes
ProtectHostname=yes
ProtectControlGroups=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
RemoveIPC=yes
LockPersonality=yes
MemoryDenyWriteExecute=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallFilter=~@privileged
SystemCallErrorNumber=EPERM
"""


@dataclass(frozen=True, kw_only=True)
class UnitSettings:
    """What the units depend on.

    Attributes:
        program: The `dledger` command, with its whole path.
        plan: Where the plan lies on this host.
        data: The plan's data directory.
        folders: Those of single servers, if they lie elsewhere.
        user: Whose processes they are.
    """

    program: str
    plan: Path
    data: Path
    user: str
    folders: Sequence[Path] = ()


def unit_files(settings: UnitSettings) -> dict[str, str]:
    """Returns the templates by file name."""
    state = ""
    if has_state_directory(settings.data):
        place = settings.data.relative_to(STATE_ROOT)
        state = f"StateDirectory={place}\nStateDirectoryMode=0750\n"
    common = _COMMON.format(
        user=settings.user, state=state, files=FILES_MAX, writable=_writable(settings)
    )
    fields = {
        "program": settings.program,
        "plan": settings.plan,
        "data": settings.data,
        "common": common,
    }
    return {
        "dledger-broker@.service": _BROKER.format(**fields),
        "dledger-nameserver@.service": _NAMESERVER.format(**fields),
    }


def _writable(settings: UnitSettings) -> str:
    """Returns the line that lets servers write where systemd does not make their folders."""
    own = [] if has_state_directory(settings.data) else [settings.data]
    places = [_present(path) for path in (*own, *settings.folders)]
    wanted = " ".join(f"-{path}" for path in dict.fromkeys(places))
    return f"ReadWritePaths={wanted}\n" if wanted else ""


def _present(path: Path) -> Path:
    """Returns a folder, or the one above it that is there: the server makes the rest."""
    found = next(each for each in (path, *path.parents) if each.is_dir())
    return path if found == found.parent else found


def has_state_directory(data: Path) -> bool:
    """Returns whether systemd makes a data directory, and gives it to the user."""
    return data.is_relative_to(STATE_ROOT) and data != STATE_ROOT


def instance(module: str, name: str) -> str:
    """Returns the unit of one process."""
    return f"dledger-{module}@{name}.service"
