"""A majority of replicas that has lost its data must not start a new history."""

import shutil

import pytest

from dledger import DLedgerError, Message, Producer
from dledger.testing import LocalCluster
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
