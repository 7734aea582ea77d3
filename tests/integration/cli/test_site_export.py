"""Tests of `dledger site export`, also with damaged logs."""

from __future__ import annotations

import asyncio
import errno
import json
import mmap
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from broker.disk.stores import open_stores
from cli.operations.site_export import export_since_switch
from dledger import Message, Producer
from dledger.clock import SystemClock
from dledger.errors import CorruptRecordError
from dledger.testing import LocalCluster
from store.filesystem import OsFileSystem
from tests.integration.cli.test_sites import PAST, as_json, write_plan
from tests.integration.sites.test_forced_switch import cut_off_west, lose_east
from tests.support.commands import run_command

BODIES = [b"<%d>" % number + os.urandom(1500).hex().encode() for number in range(100)]
SECTOR_BYTES = 4096


class NewSite:
    """The only replica of a site that has stored `BODIES` after a forced switch."""

    def __init__(self, cluster: LocalCluster, plan: Path) -> None:
        self.cluster = cluster
        self.config = cluster._host("broker-a-1").config
        self.log = self.config.data_directory / "log"
        self.export = ["site", "export", "--cluster", plan, "broker-a-1", "--since"]

    def stop(self) -> list[Path]:
        """Stop the replica, and return its segments."""
        self.cluster.stop("broker-a-1")
        return sorted(self.log.glob("[0-9]" * 20))

    def exported(self) -> tuple[list[bytes], bool]:
        """Return the exported bodies, and whether the export claims to be complete."""
        [path] = self.cluster.exported_files("t")
        bodies = [json.loads(line)["body"].encode() for line in path.read_text().splitlines()]
        return bodies, not path.with_name("INCOMPLETE").exists()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[NewSite]:
    settings = {"store": {"segment_bytes": 1 << 16}}
    with LocalCluster(replicas=1, sites=["east", "west"], settings=settings) as cluster:
        plan = write_plan(cluster, tmp_path / "plan.toml", {"west": cluster.nameserver})
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"<kept>"))
            cut_off_west(cluster)
            lose_east(cluster)
            for body in BODIES:
                producer.send(Message("t", body))
        yield NewSite(cluster, plan)


def test_a_stopped_replica_exports_what_it_stored_after_a_forced_switch(site: NewSite) -> None:
    assert b"another process" in run_command(*site.export, PAST, code=1).stderr

    site.stop()
    assert b"its latest was at" in run_command(*site.export, "2999-01-31T12:00", code=1).stderr
    done = as_json(*site.export, PAST)
    assert site.cluster.exported_files("t") == [Path(done["directory"], "t.jsonl")]
    assert done["messages"] == len(BODIES)
    assert site.exported() == (BODIES, True)


@pytest.mark.parametrize("fault", ["kept", "middle", "last", "segment", "first segments"])
def test_a_log_that_cannot_be_opened_exports_its_intact_messages(site: NewSite, fault) -> None:
    segments = site.stop()
    text = {"kept": b"<kept>", "middle": b"<97>", "last": b"<99>"}.get(fault, b"<none>")
    for path in segments:
        path.write_bytes(path.read_bytes().replace(text, bytes(len(text))))
    for path in {"segment": segments[2:3], "first segments": segments[:2]}.get(fault, ()):
        path.unlink()
    if fault == "kept":
        segments[0].with_suffix(".index").unlink()
    with pytest.raises(CorruptRecordError):
        open_stores(site.config, OsFileSystem(), SystemClock())

    run_command(*site.export, PAST, code=0 if fault == "kept" else 3)
    stored = b"".join(path.read_bytes() for path in segments if path.exists())
    intact = [body for body in BODIES if body in stored]
    assert site.exported() == (intact, fault == "kept")
    assert (intact == BODIES) == (fault == "kept")


def test_a_log_without_its_durable_mark_is_exported_as_incomplete(site: NewSite) -> None:
    site.stop()
    (site.log / "durable.mark").unlink()

    run_command(*site.export, PAST, code=3)
    assert site.exported() == (BODIES, False)


@pytest.mark.parametrize("has_index", [True, False])
@pytest.mark.parametrize("number", [50, 99])
def test_an_unreadable_sector_costs_only_its_messages(
    site: NewSite, monkeypatch: pytest.MonkeyPatch, number: int, has_index: bool
) -> None:
    segments = {path: path.read_bytes() for path in site.stop()}
    [(path, data)] = [each for each in segments.items() if BODIES[number] in each[1]]
    if not has_index:
        path.with_suffix(".index").unlink(missing_ok=True)
    start = data.index(BODIES[number]) // SECTOR_BYTES * SECTOR_BYTES
    pread, map_file = os.pread, OsFileSystem.map

    def is_bad(file: int) -> bool:
        return os.path.samestat(os.fstat(file), path.stat())

    def read(file: int, size_bytes: int, position: int) -> bytes:
        """As in Linux, a read ends before the sector, and fails only if it begins there."""
        if is_bad(file) and position < start + SECTOR_BYTES:
            if position >= start:
                raise OSError(errno.EIO, "Input/output error")
            size_bytes = min(size_bytes, start - position)
        return pread(file, size_bytes, position)

    def checked_map(self: OsFileSystem, file: int, size_bytes: int) -> object:
        assert not is_bad(file), "this would raise SIGBUS"
        return map_file(self, file, size_bytes)

    monkeypatch.setattr(os, "pread", read)
    monkeypatch.setattr(OsFileSystem, "map", checked_map)
    asyncio.run(export_since_switch(site.config, 0))

    bodies, is_complete = site.exported()
    lost = [body for body in BODIES if body not in bodies]
    assert BODIES[number] in lost
    assert len(lost) <= 3
    assert bodies == [body for body in BODIES if body not in lost]
    assert not is_complete
    assert {each: each.read_bytes() for each in segments} == segments


@pytest.mark.parametrize("name", ["data.mdb", "state.mark"])
def test_an_unreadable_file_of_the_state_costs_no_message(
    site: NewSite, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    site.stop()
    path = site.config.data_directory / "state" / name
    os.link(path, bad := path.with_name("bad"))  # so that no new file gets its inode

    def failing(function: Any, error: Exception) -> Any:
        def call(file: Any, *arguments: Any, **options: Any) -> Any:
            with suppress(FileNotFoundError):
                if file != -1 and os.path.samefile(file, bad):
                    raise error
            return function(file, *arguments, **options)

        return call

    for owner, function in ((os, "pread"), (os, "pwrite"), (Path, "open")):
        error = OSError(errno.EIO, "Input/output error")
        monkeypatch.setattr(owner, function, failing(getattr(owner, function), error))
    monkeypatch.setattr(mmap, "mmap", failing(mmap.mmap, AssertionError("this would raise SIGBUS")))
    asyncio.run(export_since_switch(site.config, 0))

    assert site.exported() == (BODIES, True)
