"""A restore to a point in time, after the leader's clock was ahead."""

import time

from broker.backup.restore import restore_replica
from broker.disk.join_marker import move_aside
from cli.commands.backup import _back_up_group
from dledger import Admin, Message, Producer
from dledger.testing import LocalCluster


def test_the_backups_own_time_is_complete_and_an_earlier_one_warns(tmp_path, caplog):
    with LocalCluster(1) as cluster:
        config = cluster._host("broker-a-0").config
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for number in range(20):
                cluster._clock.skipped_ms = 8 * 3_600_000 * (number == 5)
                producer.send(Message("t", b"x"))
        earlier_ms = int(time.time() * 1000) - 1
        taken_ms = _back_up_group("broker-a", [config], tmp_path).taken_ms
        for until_ms in (earlier_ms, taken_ms):
            cluster.stop("broker-a-0")
            move_aside(config.data_directory, str(until_ms))
            caplog.clear()
            restore_replica(tmp_path, config, until_ms=until_ms)
            cluster.mend()
            with Admin(nameserver=cluster.nameserver) as admin:
                is_complete = admin.offset_max(admin.queues("t")[0]) == 20
            assert is_complete or "a clock was wrong" in caplog.text
        assert is_complete and "a clock was wrong" not in caplog.text
