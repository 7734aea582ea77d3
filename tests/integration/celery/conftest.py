"""The clusters on which the Celery tests run: a plain one, and one as in production."""

import contextlib
from dataclasses import dataclass, field
from urllib.parse import quote

import kombu.pools
import pytest
from celery import Celery

from dledger import Admin, Producer
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.testing import LocalCluster
from tests.support.certificates import Certificates
from tests.support.users import cluster_with_users


@dataclass
class Site:
    """An application's way into a cluster, and an operator's."""

    cluster: LocalCluster
    url: str
    operator: dict
    prefix: str = ""
    ssl: dict = field(default_factory=dict)

    def connection(self, **options):
        return kombu.Connection(self.url, ssl=self.ssl, transport_options=options)

    def app(self, **settings):
        app = Celery("shop", broker=self.url, set_as_current=False)
        app.conf.update(
            broker_use_ssl=self.ssl, broker_connection_retry_on_startup=True, **settings
        )
        return app

    def admin(self):
        return Admin(**self.operator)

    def producer(self):
        return Producer(**self.operator)


@contextlib.contextmanager
def plain_site(replicas=1, **settings):
    with LocalCluster(replicas=replicas, settings=settings) as cluster:
        yield Site(cluster, f"dledger://{cluster.nameserver}", {"nameserver": cluster.nameserver})


@contextlib.contextmanager
def production_site(folder):
    """Run two broker groups with TLS, for a team whose permissions end at its name."""
    certificates = Certificates(folder)
    tls = {
        "mode": "permissive",
        "certificate": str(certificates.file()),
        "ca": str(certificates.ca),
    }
    with cluster_with_users(folder, replicas=1, tls=tls) as users:
        users.cluster.add_group(replicas=1)
        team = users.user(
            "team",
            ("Topic:shop|*", "Pub", "Sub", "Create", "Delete"),
            ("Group:shop|*", "Sub", "Create", "Delete"),
        )
        url = f"dledgers://team:{quote(team['secret_key'], safe='')}@{users.nameserver}/shop"
        yield Site(users.cluster, url, users.own, "shop|", {"ca_certs": str(certificates.ca)})


@pytest.fixture(scope="module", params=["plain", "production"])
def site(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    with plain_site() if request.param == "plain" else production_site(folder) as site:
        yield site
        kombu.pools.reset()
        CLUSTER_CLIENTS.close()


@pytest.fixture(scope="module")
def replicated():
    with plain_site(replicas=3) as site:
        yield site
