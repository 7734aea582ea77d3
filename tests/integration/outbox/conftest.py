"""A cluster and database servers that the tests of the outbox share."""

from contextlib import ExitStack

import pytest

from dledger.testing import LocalCluster
from tests.support.databases import database_server
from tests.support.outbox import Shop


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        yield cluster


@pytest.fixture(scope="package")
def server_of():
    """Return a function that starts the named database server on first use."""
    servers = {}
    with ExitStack() as stack:

        def server_of(name):
            if name not in servers:
                servers[name] = stack.enter_context(database_server(name))
            return servers[name]

        yield server_of


@pytest.fixture(params=["postgresql", "mariadb", "sqlite"])
def database(request):
    return request.param


@pytest.fixture
def new_shop(database, server_of, tmp_path):
    url = f"sqlite:///{tmp_path}/db" if database == "sqlite" else server_of(database).url
    with ExitStack() as stack:

        def new_shop(cluster=None, **options):
            shop = Shop(url, cluster, **options)
            stack.callback(shop.engine.dispose)
            return shop

        yield new_shop


@pytest.fixture
def shop(new_shop, cluster):
    return new_shop(cluster)
