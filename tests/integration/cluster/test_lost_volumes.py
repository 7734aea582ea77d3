"""A majority of replicas that has lost its data must not start a new history."""

import shutil

import pytest

import cli.cluster
from cli.cluster.layout import ClusterSpec, plan
from cli.cluster.local_files import save_layout
from dledger import DLedgerError, Message, Producer
from dledger.testing import LocalCluster
from tests.support.commands import run_command
from tests.support.ports import free_port_base
from tests.support.waiting import wait_until


def test_two_emptied_replicas_elect_no_leader(tmp_path, caplog):
    with LocalCluster(3, directory=tmp_path) as cluster:
        with Producer("shop", nameserver=cluster.nameserver) as producer:
            producer.send(Message("orders", b"before"))
        survivor, *emptied = cluster.replicas()
        for name in cluster.replicas():
            cluster.kill(name)
        for name in emptied:
            shutil.rmtree(next(path for path in tmp_path.rglob(name) if path.is_dir()))
        cluster.restart(*emptied)
        wait_until(lambda: f"is new; waits for {survivor}" in caplog.text, "the warning")
        with pytest.raises((DLedgerError, TimeoutError)):
            cluster.leader(timeout_s=0.1)


def test_a_replica_that_started_on_an_empty_volume_is_no_survivor(tmp_path):
    data, rescue = tmp_path / "data", str(tmp_path / "rescue")
    save_layout(data, plan(ClusterSpec(port_base=free_port_base())))
    cluster = cli.cluster.LocalCluster(data)
    try:
        cluster.start_one("broker-a-2")
        cluster.wait(lambda status: status.groups[0].replicas[2].answers)
    finally:
        cluster.stop()
    done = run_command("backup", rescue, f"--data={data}", "--survivor=broker-a-2", code=1)
    assert b"is not a survivor" in done.stderr
    run_command("restore", rescue, f"--data={tmp_path / 'new'}", code=2)
