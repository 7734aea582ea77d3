"""One run of `dledger backup`: the copies of its broker groups, and the cut at which they end."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from broker.backup.consistent_cut import take_cut, update_to_cut
from broker.backup.create import amend_manifest, locked_for_run
from broker.backup.files import group_folders
from broker.backup.manifest import Cut, Manifest, read_manifest
from broker.backup.retirements import was_retired
from broker.backup.selection import common_time_ms
from cli.errors import CommandError
from cli.output import print_notice
from cli.runner import run_admin
from dledger.clock import SystemClock
from dledger.codes import ResponseCode
from dledger.errors import BrokerResponseError, NotPermittedError

if TYPE_CHECKING:
    from dledger.client.admin.partial_cluster import PartialAdmin

ROUNDS_MAX: Final = 3


def back_up_groups(
    target: Path, names: Sequence[str], nameserver: str, copy: Callable[[str], Manifest]
) -> dict[str, Manifest]:
    """Copy broker groups, and record a consistent cut if they are the whole cluster.

    A restore to the cut needs a snapshot from before it and the log up to it. So the broker
    groups are copied before the cut and updated after it.

    Raises:
        CommandError: The copies do not reach the cut. The previous cut stays in force.
        StoreError: Another run is backing up one of the broker groups, or a disk has failed.
    """
    with locked_for_run(target, names):
        return _run(target, names, nameserver, copy)


def _run(
    target: Path, names: Sequence[str], nameserver: str, copy: Callable[[str], Manifest]
) -> dict[str, Manifest]:
    # A broker group that is retired during the copies may have messages that they lack.
    known = run_admin(nameserver, _known_groups, needs=())
    times: dict[str, set[int]] = {name: set() for name in names}

    def copy_timed(name: str) -> Manifest:
        manifest = copy(name)
        times[name].add(manifest.taken_ms)
        return manifest

    manifests = {name: copy_timed(name) for name in names}
    known |= run_admin(nameserver, _known_groups, needs=())
    cuts: dict[str, Cut] = {}
    if others := sorted(known.difference(names)):
        print_notice(f"this backup does not cover {', '.join(others)}")
    else:
        cuts = _end_at_cut(manifests, nameserver, copy_timed)
    for name, manifest in manifests.items():
        unprinted = times[name] if cuts else set()  # the cut stands for all copies of its run
        errors = dict(manifest.clock_errors)
        error_ms = max(errors.get(at_ms, 0) for at_ms in times[name])
        if error_ms:
            print_notice(
                f"the clocks of this host and of the replicas of {name} differ by at least "
                f"{error_ms / 1000:.1f} s: `restore --until` will refuse the times around this "
                "backup, except the printed one"
            )
            if cuts:
                errors[cuts[name].taken_ms] = error_ms
        manifests[name] = amend_manifest(
            target / name,
            manifest,
            cut=cuts.get(name),
            copies={at_ms: at for at_ms, at in manifest.copies.items() if at_ms not in unprinted},
            clock_errors=errors,
            known_groups=sorted(known.union(names)),
            known_ms=manifest.taken_ms,
        )
    _mark_retired(target, known, manifests)
    return manifests


async def _known_groups(admin: PartialAdmin) -> set[str]:
    return {*(await admin.cluster()).brokers, *await admin.migration().broker_groups()}


def _end_at_cut(
    manifests: dict[str, Manifest], nameserver: str, copy: Callable[[str], Manifest]
) -> dict[str, Cut]:
    """Take a cut and update `manifests` to reach it. Return no cuts if a leader cannot give one."""
    names = sorted(manifests)
    for _ in range(ROUNDS_MAX):
        cuts = run_admin(nameserver, lambda admin: _take_cuts(admin, names), needs=())
        if update_to_cut(manifests, cuts, copy):
            return cuts
    raise CommandError(
        "a broker group's log turned over during each update, so the copies cannot end at the "
        "same instant; try again when there is less load"
    )


async def _take_cuts(admin: PartialAdmin, names: list[str]) -> dict[str, Cut]:
    try:
        return await take_cut(names, admin.migration().hold_commits, SystemClock().wall_ms)
    except NotPermittedError as error:
        print_notice(f"the backup does not end at one instant: {error}")
        return {}
    except BrokerResponseError as error:
        if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            raise
        if len(names) > 1:
            print_notice(
                f"the copies end at different times: {error.address} runs an older version"
            )
        return {}


def _mark_retired(target: Path, known: set[str], copies: dict[str, Manifest]) -> None:
    """Mark the copies of the broker groups whose retirement this run's `copies` record."""
    for folder in group_folders(target):
        if folder.name in known or folder.name in copies:
            continue
        manifest = read_manifest(folder)
        if manifest is None or manifest.retired_ms is not None:
            continue
        evidence = {
            was_retired(target / name, copy, folder.name, manifest.taken_ms)
            for name, copy in copies.items()
        }
        if evidence - {None} == {True}:
            amend_manifest(folder, manifest, retired_ms=common_time_ms(copies))
            print_notice(f"{folder.name} is retired: only `restore --until` still uses {folder}")
        else:
            print_notice(
                f"the nameservers do not know {folder.name}, but no log records its retirement: a "
                f"restore still uses {folder}"
            )
