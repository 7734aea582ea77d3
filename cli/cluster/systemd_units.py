"""Generation of the systemd units for a cluster plan.

There is one template per kind of server and one instance per process, such as
`dledger-broker@broker-a-0`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

STATE_ROOT = Path("/var/lib")
# LimitNOFILE. A replica needs a file descriptor per client, plus those of its log.
FILES_MAX = 1_048_576

_BROKER = """\
[Unit]
Description=dledger broker replica %i
Wants=network-online.target
After=network-online.target time-sync.target
RequiresMountsFor={data}
# Never stop restarting: the broker group may need this replica.
StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart={program} broker start --cluster {plan} --replica %i
{common}# A replica that rebuilds its message index extends this for as long as it makes progress.
TimeoutStartSec=1h
# Time to transfer leadership, finish in-flight requests and close files.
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
# A restart cannot fix an invalid configuration (2) or removal from the broker group (3).
RestartPreventExitStatus=2 3
# The event loop sends the watchdog notifications.
WatchdogSec=30s
LimitNOFILE={files}
# Sandbox: the server may only listen, connect and write its data.
UMask=0077
{writable}NoNewPrivileges=yes
CapabilityBoundingSet=
AmbientCapabilities=
PrivateTmp=yes
PrivateDevices=yes
ProtectSystem=strict
# dledger may be installed in a home directory.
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
    """The parameters of the unit templates.

    Attributes:
        program: The absolute path of the `dledger` command.
        plan: The path of the cluster plan on this host.
        data: The cluster plan's data directory.
        folders: Data directories of individual servers outside `data`.
        user: The user that runs the servers.
    """

    program: str
    plan: Path
    data: Path
    user: str
    folders: Sequence[Path] = ()


def unit_files(settings: UnitSettings) -> dict[str, str]:
    """Return the text of the systemd unit templates by file name."""
    state = ""
    if has_state_directory(settings.data):
        relative = settings.data.relative_to(STATE_ROOT)
        state = f"StateDirectory={relative}\nStateDirectoryMode=0750\n"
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
    """Return the `ReadWritePaths=` line for directories that systemd does not create."""
    own = [] if has_state_directory(settings.data) else [settings.data]
    paths = [_present(path) for path in (*own, *settings.folders)]
    wanted = " ".join(f"-{path}" for path in dict.fromkeys(paths))
    return f"ReadWritePaths={wanted}\n" if wanted else ""


def _present(path: Path) -> Path:
    """Return the path or its nearest existing ancestor other than `/`."""
    found = next(each for each in (path, *path.parents) if each.is_dir())
    return path if found == found.parent else found


def has_state_directory(data: Path) -> bool:
    """Return whether systemd can create `data` for the service user as a `StateDirectory`."""
    return data.is_relative_to(STATE_ROOT) and data != STATE_ROOT


def instance(module: str, name: str) -> str:
    """Return the unit name of one process."""
    return f"dledger-{module}@{name}.service"
