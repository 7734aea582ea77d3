import pytest

from dledger.testing import LocalCluster
from dledger.testing.server_threads import NameserverHost
from nameserver.server import NameserverConfig


@pytest.fixture
def cluster():
    """A broker group with three voters in the site east, and three standbys in the site west."""
    with LocalCluster(sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        yield cluster


@pytest.fixture
def west_nameserver():
    host = NameserverHost(NameserverConfig(port=0))
    host.start()
    yield f"127.0.0.1:{host._server.port}"
    host.stop()
