"""A console login needs a broker's confirmation, and a session ends with its user."""

import http.client
import time
from functools import partial
from urllib.parse import urlencode, urlsplit

import pytest

from dledger.testing import LocalCluster
from nameserver.server import NameserverConfig
from tests.support.browser import served
from tests.support.users import cluster_with_users

WRONG = "not-the-secret"


def request(address, path, *, form=None, cookie=""):
    connection = http.client.HTTPConnection(urlsplit(address).netloc, timeout=60)
    try:
        body = None if form is None else urlencode(form)
        headers = {"Origin": address, "Cookie": cookie}
        connection.request("GET" if form is None else "POST", path, body, headers)
        response = connection.getresponse()
        response.read()
        return response
    finally:
        connection.close()


def log_in(address, name, secret):
    """Returns the session cookie, or None if the login is refused."""
    response = request(address, "/login", form={"name": name, "secret": secret})
    return response.getheader("set-cookie").partition(";")[0] if response.status == 303 else None


@pytest.fixture(params=["changes", "reads"])
def rights(request, tmp_path, monkeypatch):
    """A cluster with users; with `reads`, as after `cluster init --secure`."""
    own = tmp_path / "own.toml"
    config = partial(NameserverConfig, credentials=own, access=request.param)
    monkeypatch.setattr("dledger.testing.cluster.NameserverConfig", config)
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(own))
    with cluster_with_users(tmp_path, replicas=1) as running:
        running.user("ann")
        yield running


def test_only_the_right_secret_logs_in(rights):
    with served(rights.nameserver) as address:
        assert log_in(address, "ann", rights.known["ann"]["secret_key"])
        for name in ("ann", "nobody"):
            began = time.monotonic()
            assert log_in(address, name, WRONG) is None
            assert time.monotonic() - began >= 1.0


def test_a_deleted_user_cannot_log_in_again_and_loses_the_session(rights):
    secret = rights.known["ann"]["secret_key"]
    with served(rights.nameserver) as address:
        cookie = log_in(address, "ann", secret)
        assert request(address, "/", cookie=cookie).status == 200
        rights.manage(lambda users: users.delete("ann"))
        assert log_in(address, "ann", secret) is None
        deadline = time.monotonic() + 20
        while (response := request(address, "/", cookie=cookie)).status != 303:
            assert time.monotonic() < deadline
            time.sleep(0.1)
        assert response.getheader("location").startswith("/login")


def test_without_a_broker_logins_are_refused_and_sessions_stay(rights):
    secret = rights.known["ann"]["secret_key"]
    with served(rights.nameserver) as address:
        cookie = log_in(address, "ann", secret)
        rights.cluster.kill_leader()
        assert log_in(address, "ann", WRONG) is None
        assert log_in(address, "ann", secret) is None
        assert request(address, "/", cookie=cookie).status == 200


def test_a_cluster_without_users_confirms_no_login():
    with LocalCluster(1) as cluster, served(cluster.nameserver) as address:
        assert log_in(address, "ann", WRONG) is None
        assert request(address, "/").status == 200
