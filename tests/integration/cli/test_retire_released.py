"""Retirement of a broker group that runs a released version."""

import pytest

from cli.cluster import LocalCluster
from tests.support.commands import run_command
from tests.support.ports import free_port_base
from tests.support.released import CREATE, Released

pytestmark = pytest.mark.slow


def test_a_broker_group_that_overlooks_dead_letters_is_not_retired(tmp_path):
    two_groups = CREATE.replace("ClusterSpec(", "ClusterSpec(groups=2, replicas=1, ")
    Released(tmp_path / "old", "46f6c5da").run(two_groups, tmp_path / "d", free_port_base(), "{}")
    cluster = LocalCluster(tmp_path / "d")
    try:
        retire = "broker-group", "retire", "broker-a", "--grace", 0
        done = run_command(*retire, code=1, nameserver=cluster.nameserver)
        assert b"upgrade it first" in done.stderr
    finally:
        cluster.stop()
