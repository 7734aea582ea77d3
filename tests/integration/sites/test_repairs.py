"""Repairs of the new site's log from that of the old site."""

import os
import shutil
from types import SimpleNamespace

import pytest

from broker.repair.exchange import Exchange as RepairExchange
from broker.repair.former_log import FormerLog, open_former_log
from broker.repair.rules import Damage
from dledger import Message, Producer
from dledger.group_origin import ForcedSwitch, GroupOrigin, LogPosition
from dledger.testing import LocalCluster
from store.filesystem import OsFileSystem
from store.log.raw_records import RawRecords, RecordId, identify
from tests.integration.sites.test_forced_switch import (
    bring_back,
    cut_off_west,
    damage,
    exported,
    lose_east,
    numbers,
    read,
    send,
)
from tests.support.waiting import wait_until


def test_the_returning_site_repairs_the_only_voter_from_its_former_log(tmp_path):
    settings = {"store": {"segment_bytes": 1 << 16, "scrub_bytes_per_s": 0}}
    bodies = [b"DAMAGED", *(os.urandom(3000) for _ in range(80))]
    with LocalCluster(1, sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for body in bodies:
                producer.send(Message("t", body))
        cut_off_west(cluster)
        send(cluster, [1])
        cluster.stop("broker-a-1")
        damage(cluster._host("broker-a-1").config.data_directory)
        cluster.kill_site("east")
        cluster.restart("broker-a-1")
        lose_east(cluster)
        bring_back(cluster)
        assert [message.body for message in read(cluster)] == bodies

        broker = cluster._host("broker-a-0")._broker
        directory, origin = broker.config.data_directory, broker.raft.identity.origin
        former = open_former_log(OsFileSystem(), directory, origin)
        assert former.kept_index == origin.switches[-1].kept.index
        first_lost = origin.switches[-1].physical_offset
        assert former.files.record_at(first_lost) is not None
        empty = RawRecords(OsFileSystem(), tmp_path, 1 << 20)
        peer = RepairExchange(SimpleNamespace(), lambda: empty, lambda *_: (0, 0), lambda: former)
        last_kept = former.files.intact_before(first_lost)
        offered = peer._respond(Damage(last_kept.offset, None, None))["records"]
        assert [identify(record) for record in offered] == [last_kept]
        for keeps_all, kept_index in (True, former.kept_index), (False, 2):
            further = ForcedSwitch(0, LogPosition(1, 3, 2), 0, (), keeps_all=keeps_all)
            later = open_former_log(OsFileSystem(), directory, origin.with_switch(further))
            assert later.kept_index == kept_index
        intact = (directory / "join").read_bytes()
        (directory / "join").write_bytes(intact.replace(b'"kept_index":', b'"kept_index":1'))
        assert open_former_log(OsFileSystem(), directory, origin) is None
        (directory / "join").write_bytes(intact)
        shutil.rmtree(next(directory.glob("old-*")))
        assert open_former_log(OsFileSystem(), directory, origin) is None


@pytest.mark.parametrize("ends_at_switch", [False, True])
def test_a_waiting_replica_repairs_the_only_voter_at_its_start(ends_at_switch):
    with LocalCluster(1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, range(3))
        cut_off_west(cluster)
        send(cluster, [3])
        lose_east(cluster)
        send(cluster, [4])
        west = cluster._host("broker-a-1")
        switched_at = west._broker.raft.identity.origin.switches[-1].physical_offset
        cluster.stop("broker-a-1")
        with (west.config.data_directory / "log" / f"{0:020d}").open("r+b") as file:
            file.seek(switched_at - (400 if ends_at_switch else 800))
            file.write(bytes(400))
        cluster.restart("broker-a-1")
        bring_back(cluster)
        assert numbers(read(cluster)) == [0, 1, 2, 4]
        assert [line["body"] for line in exported(cluster)] == ["3"]


@pytest.mark.parametrize("standby_sites", [["west"], ["west", "south"]], ids=len)
def test_a_replica_without_lost_entries_proves_the_last_kept_one_to_the_only_voter(standby_sites):
    with LocalCluster(1, sites=["east", *standby_sites]) as cluster:

        def term_of(name):
            return cluster._host(name)._broker.raft.position.term

        cluster.create_topic("t", queue_count=1)
        send(cluster, range(3))
        cluster.wait_until_replicated()
        lose_east(cluster)
        if "south" in standby_sites:
            wait_until(lambda: term_of("broker-a-2") == term_of("broker-a-1"))
            cluster.kill_site("west")
            cluster.switch_site("south", force=True)
        send(cluster, [3])
        voter = cluster._host(cluster.leader())
        switched_at = voter._broker.raft.identity.origin.switches[0].physical_offset
        voter.stop()
        files = RawRecords(OsFileSystem(), voter.config.data_directory / "log", 1 << 20)
        last_kept = files.intact_before(switched_at)
        files.write(last_kept.offset, bytes(switched_at - last_kept.offset))
        cluster.restart(voter.config.replica_id, "broker-a-0")
        cluster.wait_until_serving()
        assert numbers(read(cluster)) == [0, 1, 2, 3]


@pytest.mark.parametrize(("second_end", "is_proven"), [((4, 110, 105), True), ((3, 80, 80), False)])
def test_a_switch_proves_no_entries_that_a_further_one_has_replaced(
    second_end, is_proven, tmp_path
):
    ends = (3, 100, 70), second_end, (7, 120, 85)
    switches = tuple(ForcedSwitch(0, LogPosition(*end), 0, ()) for end in ends)
    files = RawRecords(OsFileSystem(), tmp_path, 1 << 20)
    former = FormerLog(files, 90, GroupOrigin(switches=switches))
    assert former.precedes(RecordId(offset=1000, index=101, term=4)) is is_proven
