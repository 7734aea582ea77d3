"""The export of replicas whose lost entries are damaged."""

import asyncio
import json

import pytest
from kombu import Connection, Exchange, Queue

from cli.operations.site_export import export_since_switch
from dledger import Message, Producer, ProducerConfig
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import bring_back, cut_off_west, lose_east, read
from tests.support.preconditions import require_kept_state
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


def damage_index(directory):
    """Damage the offsets in the oldest segment's index file. Opening the log does not read them."""
    path = directory / "log" / f"{0:020d}.index"
    data = bytearray(path.read_bytes())
    data[-6] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("has_indexes", [True, False])
def test_replicas_with_different_damage_export_every_message_between_them(has_indexes):
    require_kept_state()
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
            if not has_indexes:
                damage_index(host.config.data_directory)
        bring_back(cluster)
        files = cluster.exported_files("t")
        assert len(files) == len(hosts)
        for skipped, path in enumerate(files):
            found = [json.loads(line)["body"] for line in path.read_text().splitlines()]
            assert found == [body(number) for number in range(COUNT) if number != skipped]
            assert path.with_name("INCOMPLETE").exists()


def test_intact_copies_stand_in_for_damaged_originals():
    shop = Exchange("shop", "topic")
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        for topic in "t", "mail":
            cluster.create_topic(topic, queue_count=1)
        cut_off_west(cluster)
        lose_east(cluster)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"<reminder>"), delay=60)
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            Queue("mail", shop, "invoice")(connection).declare()
            for count, task in enumerate(("<first>", "<second>", "<third>"), 1):
                connection.Producer().publish(task, "invoice", exchange=shop)
                wait_until(lambda count=count: len(read(cluster, "mail")) == count)
        CLUSTER_CLIENTS.close()
        cluster.advance(seconds=61)
        wait_until(lambda: read(cluster))
        cluster.stop("broker-a-1")
        config = cluster._host("broker-a-1").config
        segment = config.data_directory / "log" / f"{0:020d}"
        with segment.open("r+b") as file:
            data = file.read(1 << 20)
            for text in b"<reminder>", b"<second>":
                file.seek(data.index(text))
                file.write(b"=")
        done = asyncio.run(export_since_switch(config, 0))

        def bodies(topic):
            lines = (done.directory / f"{topic}.jsonl").read_text().splitlines()
            return [json.loads(line)["body"].splitlines()[-1] for line in lines]

        assert bodies("t") == ["<reminder>"]
        assert (bodies("shop%exchange"), bodies("mail")) == (["<first>", "<third>"], ["<second>"])
