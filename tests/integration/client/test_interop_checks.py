"""The client's Apache RocketMQ interoperability checks, run against dledger brokers."""

import asyncio

import pytest

from dledger.testing import LocalCluster
from interop.apache.checks import CHECKS
from interop.apache.place import CheckContext

# The long interval avoids a second transaction check while a slow machine handles the first.
TRANSACTIONS = {"immunity_s": 1.0, "check_interval_s": 5.0}


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(settings={"transactions": TRANSACTIONS}) as cluster:
        yield cluster


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_interop_check_passes(check, cluster):
    name = check.__name__.replace("_", "-")

    def crash():
        cluster.kill_leader()
        cluster.restart()

    asyncio.run(
        check(CheckContext(nameserver=cluster.nameserver, name=name, is_ours=True, crash=crash))
    )
