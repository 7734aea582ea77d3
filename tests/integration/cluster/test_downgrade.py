"""Tests that a version leaves the data of a higher feature level alone."""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from broker.replicated.feature_levels import NEWEST
from cli.cluster import LocalCluster
from dledger import Message, Producer, PushConsumer
from store.filesystem import OsFileSystem
from store.log.level_marker import mark_level, marked_level
from tests.support.ports import free_port_base
from tests.support.released import CREATE, RELEASES, Released
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

NAME = "broker-a-0"
SETTINGS = {"store": {"segment_bytes": 1 << 20}}


@pytest.fixture(scope="module")
def releases(tmp_path_factory: pytest.TempPathFactory) -> list[Released]:
    return [Released(tmp_path_factory.mktemp("released"), commit) for commit in RELEASES]


@pytest.fixture
def cluster(releases: list[Released], tmp_path: Path) -> Iterator[LocalCluster]:
    """An upgraded single replica: all versions read its settings, and no peer hides a loss."""
    single = CREATE.replace("ClusterSpec(", "ClusterSpec(replicas=1, ")
    releases[0].run(single, tmp_path / "data", free_port_base(), json.dumps(SETTINGS))
    made = LocalCluster(tmp_path / "data")
    try:
        made.stop_one(NAME)
        made.start_one(NAME)
        wait_until(lambda: marked_level(OsFileSystem(), made.directory / NAME / "log") == NEWEST)
        yield made
    finally:
        made.stop()


def contents(cluster: LocalCluster) -> dict[Path, bytes]:
    return {
        path: hashlib.sha256(path.read_bytes()).digest()
        for path in (cluster.directory / NAME).glob("*/**/*")
        if path.is_file() and path.name != "LOCK"  # which holds only a pid
    }


def refusal(cluster: LocalCluster, start: Callable[[str], object]) -> str:
    """Start the replica, and return what it logs until it exits."""
    known = cluster.log_path(NAME).read_text()
    start(NAME)
    wait_until(lambda: cluster.pid(NAME) is None)
    return cluster.log_path(NAME).read_text().removeprefix(known)


def test_released_versions_refuse_the_data_unchanged(
    cluster: LocalCluster, releases: list[Released]
) -> None:
    with Producer("p", nameserver=cluster.nameserver) as producer:
        producer.send(Message("t", b"once"), dedup_id="a")
        producer.send(Message("t", b"delayed"), delay=3)
    cluster.kill(NAME)
    before = contents(cluster)
    for released, version in zip(releases, RELEASES.values(), strict=True):
        start = partial(released.start, cluster)
        logged = refusal(cluster, start)
        assert contents(cluster) == before
        knows_marker = version not in ("0.1.0", "0.2.0")
        reason = "has reached level " if knows_marker else "needs-dledger-with-feature-level-"
        assert f"{reason}{NEWEST}" in logged

    # A crash can precede the marker. The old version then rewrites the state, but loses nothing.
    [marker] = (cluster.directory / NAME / "log").glob("needs-*")
    marker.rmdir()
    assert "a newer program has written here" in refusal(cluster, start)

    cluster.start_one(NAME)
    wait_until(marker.exists)
    cluster.wait(lambda status: status.groups[0].leader == NAME)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        assert producer.send(Message("t", b"once"), dedup_id="a").deduplicated
    with PushConsumer(
        "g", subscriptions={"t": "*"}, consume_from="earliest", nameserver=cluster.nameserver
    ) as consumer:
        messages = itertools.islice(consumer.messages(idle_timeout_s=60), 2)
        assert {message.body for message in messages} == {b"once", b"delayed"}


def test_this_version_refuses_a_future_level_unchanged(cluster: LocalCluster) -> None:
    cluster.stop_one(NAME)
    data = cluster.directory / NAME
    mark_level(OsFileSystem(), data / "log", NEWEST + 1)
    for name in ("state/data.mdb", "state/state.mark", "log/durable.mark"):
        (data / name).write_bytes(b"a future format")
    before = contents(cluster)
    assert f"has reached level {NEWEST + 1}" in refusal(cluster, cluster.start_one)
    assert contents(cluster) == before
