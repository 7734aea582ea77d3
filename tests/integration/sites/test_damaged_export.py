"""The export of replicas whose lost entries are damaged."""

import json

from dledger import Message, Producer, ProducerConfig
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import bring_back, cut_off_west, lose_east
from tests.support.waiting import wait_until

COUNT = 40


def body(number):
    return f"<{number}>".ljust(30_000)


def damage(directory, number):
    for path in directory.glob("log/" + "[0-9]" * 20):
        if (at := path.read_bytes().find(body(number).encode())) >= 0:
            with path.open("r+b") as file:
                file.seek(at)
                file.write(b"=")


def test_replicas_with_different_damage_export_every_message_between_them():
    settings = {"store": {"segment_bytes": 1 << 18}}
    with LocalCluster(sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        cut_off_west(cluster)
        config = ProducerConfig(compress_min_bytes=0)
        with Producer("p", nameserver=cluster.nameserver, config=config) as producer:
            for number in range(COUNT):
                producer.send(Message("t", body(number).encode()))
        hosts = [cluster._host(name) for name in cluster.replicas(site="east")]
        wait_until(lambda: len({host.progress for host in hosts}) == 1)
        for host in hosts:
            host.stop()  # after a crash, the start would read the damaged entries
        lose_east(cluster)
        for number, host in enumerate(hosts):
            damage(host.config.data_directory, number)
        bring_back(cluster)
        files = cluster.exported_files("t")
        assert len(files) == len(hosts)
        for skipped, path in enumerate(files):
            found = [json.loads(line)["body"] for line in path.read_text().splitlines()]
            assert found == [body(number) for number in range(COUNT) if number != skipped]
            assert path.with_name("INCOMPLETE").exists()
