import pytest

from dledger.testing import LocalCluster


@pytest.fixture
def cluster():
    """A broker group with three voters in the site east, and three standbys in the site west."""
    with LocalCluster(sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        yield cluster
