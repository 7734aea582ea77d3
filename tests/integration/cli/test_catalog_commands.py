"""`dledger catalog`, and the catalog after restores, forced switches and released commands."""

import json
import shutil
import socket
from dataclasses import replace

import pytest

from broker.backup.restore import restore_replica
from cli.commands.backup import _back_up_group
from dledger import Admin
from dledger.catalog import MemberState
from dledger.errors import DLedgerError
from dledger.testing import LocalCluster
from tests.support.commands import run_command
from tests.support.released import NEWEST, Released
from tests.support.waiting import wait_until

A, B, C = "broker-a", "broker-b", "broker-c"


def owner(cluster, *names):
    """Wait until some broker groups have equal copies that list them. Return the owner's."""

    def settled():
        try:
            found = admin.catalog().show().found
        except DLedgerError:
            return None
        copies = [found[name] for name in names if name in found]
        is_equal = len({(each.status.promise, each.status.version) for each in copies}) == 1
        if len(copies) == len(names) and is_equal and copies[0].members.keys() >= {*names}:
            return next((each for each in copies if each.status.is_owner), None)
        return None

    with Admin(nameserver=cluster.nameserver) as admin:
        return wait_until(settled, "one owner and equal copies")


def test_the_commands_show_and_move_the_catalog():
    with LocalCluster(1, 2) as cluster:

        def dledger(*words, code=0):
            return run_command("catalog", *words, code=code, nameserver=cluster.nameserver)

        owner(cluster, A, B)
        assert dledger("move", B).stdout == b"broker-b owns the catalog\n"
        epoch = owner(cluster, A, B).status.promise
        *_, a, b, members = filter(None, dledger("show").stdout.decode().splitlines())
        assert (a.split()[:2], b.split()[:2]) == ([A, "copy"], [B, "owner"])
        assert members == "members: broker-a (active), broker-b (active)"
        shown = json.loads(dledger("show", "--json").stdout)["copies"]
        assert shown[A]["promise"] == f"{B}@{epoch.time_ms}" and shown[B]["is_owner"]
        assert b"no broker group broker-x" in dledger("move", "broker-x", code=None).stderr
        assert b"--force" in dledger("move", A, "--without", B, code=2).stderr
        cluster.stop(f"{B}-0")
        assert b"--force --without broker-b" in dledger("move", A, code=None).stderr
        dledger("move", A, "--force", "--without", B)
        assert owner(cluster, A).status.promise > epoch


def test_a_restored_owner_takes_over_with_the_newest_copy(tmp_path):
    with LocalCluster(1, 2) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        admin.catalog().move(B)
        config = cluster._host(f"{B}-0").config
        _back_up_group(B, [config], tmp_path)
        admin.catalog().move(A)
        admin.catalog().move(B)
        before = owner(cluster, A, B).status
        cluster.stop(f"{B}-0")
        shutil.rmtree(config.data_directory)
        restore_replica(tmp_path, config, restored_ms=int(cluster.time() * 1000))
        cluster.mend()
        after = owner(cluster, A, B).status
        assert (after.name, after.catalog_id) == (B, before.catalog_id)
        assert after.promise > before.promise and after.promise.generation
        assert after.version.sequence > before.version.sequence


def test_an_owner_that_is_switched_by_force_begins_a_new_epoch_with_half_of_the_nameservers():
    with LocalCluster(1, 2, sites=["east", "west"]) as cluster, socket.socket() as lost:
        before = owner(cluster, A, B).status
        cluster.wait_until_replicated()
        lost.bind(("127.0.0.1", 0))  # refuses connections, as the nameserver of the east would
        nameservers = cluster.nameserver, f"127.0.0.1:{lost.getsockname()[1]}"
        for host in map(cluster._hosts.get, cluster.kill_site("west")):
            host.config = replace(host.config, nameservers=nameservers)
            host.start()
        cluster.kill_site("east")
        cluster.switch_site("west", force=True)
        after = owner(cluster, A, B).status
        assert after.promise > before.promise and after.promise.generation


@pytest.mark.slow
def test_the_released_commands_retire_and_forget_an_owner(tmp_path):
    released = Released(tmp_path / "old", NEWEST)
    with LocalCluster(1, 3) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        at = "--nameserver", cluster.nameserver
        admin.catalog().move(A)
        released.dledger("broker-group", "retire", A, "--grace", 0, *at)
        second = owner(cluster, A, B, C)
        assert second.members[A] is MemberState.RETIRED
        (last,) = {B, C} - {second.status.name}
        cluster.stop(f"{A}-0")
        released.dledger("broker-group", "forget", A, *at)
        cluster.stop(f"{second.status.name}-0")
        released.dledger("broker-group", "forget", second.status.name, *at)
        assert owner(cluster, last).members[second.status.name] is MemberState.FORGOTTEN
