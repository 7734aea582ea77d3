"""A test cluster like one in production: two broker groups, users and TLS.

As a pytest plugin, this module puts such a cluster in place of every `LocalCluster`:

    pytest -p tests.support.realistic_cluster [--group-down] tests/integration/client

Tests that use no `LocalCluster`, such as those with fake servers, are deselected. While the cluster
runs, clients and child processes get their user and CA from the environment.
"""

import contextlib
import inspect
import os
import shutil
import tempfile
from pathlib import Path
from unittest import mock

import dledger.testing
import dledger.testing.async_cluster
import dledger.testing.cluster
from dledger.access.credentials import (
    Credentials,
    make_credentials,
    make_secret,
    write_credentials,
)
from dledger.client.admin.users import UserRule
from dledger.testing import LocalCluster
from tests.support.certificates import Certificates
from tests.support.waiting import wait_until

DOWN = "broker-b"
PRIORITIES = {"message.type": "PRIORITY"}
# These tests need a single broker group, no users, an open nameserver, or a cluster without TLS.
NEED_PLAIN_CLUSTER = (
    "test_an_unknown_user_fails_fast",
    "test_interop_check_passes[order_topic]",
    "test_interop_check_passes[push_group]",
    "test_interop_check_passes[rebalance_at_once]",
    "test_interop_check_passes[seek]",
    "test_labels_choose_the_queue_and_the_priority",
    "test_local_cluster_works_with_green_threads",
    "test_users_are_listed",
)
# These tests make administrative changes or queries, or expect messages in every broker group.
NEED_ALL_GROUPS = (
    "test_examples.py",
    "test_interop_checks.py",
    "test_a_member_with_a_conflicting_filter_is_rejected",
    "test_a_producer_follows_a_topic_that_is_recreated",
    "test_an_unclosed_consumer_commits_at_shutdown",
    "test_automatic_batches_shrink_to_the_quota",
    "test_close_does_not_lose_in_flight_traces",
    "test_every_message_goes_to_one_member",
    "test_prefetched_tasks_that_never_started_keep_their_attempts",
    "test_receive_dead_letters_only_the_message_that_fails_in_a_hook",
)
APPLICATION = (
    UserRule(resource="Topic:*", actions=("Pub", "Sub")),
    UserRule(resource="Group:*", actions=("Sub",)),
)
DEVELOPER = tuple(
    UserRule(resource=f"{kind}:*", actions=("All",)) for kind in ("Topic", "Group", "Cluster")
)


class RealisticCluster(LocalCluster):
    """A `LocalCluster` whose servers all require TLS and a user.

    Attributes:
        user: The credentials of an ordinary user who has `rules`.
        is_group_down: Whether broker-b is without a majority, except within `whole`.
    """

    is_group_down = False
    rules = DEVELOPER

    def __init__(self, replicas=3, groups=1, *, directory=None, settings=None):
        sizes = [replicas] * groups if isinstance(groups, int) else list(groups)
        self._expects_one_group = len(sizes) == 1
        if self._expects_one_group:
            sizes.append(3 if self.is_group_down else 1)
        self._ends = contextlib.ExitStack()
        self._folder = Path(tempfile.mkdtemp())
        self._ends.callback(shutil.rmtree, self._folder)
        self._pid = os.getpid()
        self.certificates = Certificates(self._folder)
        self.user = Credentials(access_key="app", secret_key=make_secret())
        own = self._folder / "own.toml"
        write_credentials(own, make_credentials())
        tls = {
            "mode": "enforcing",
            "certificate": str(self.certificates.file()),
            "ca": str(self.certificates.ca),
        }
        secured = {"tls": tls, "access": {"credentials": str(own)}, **(settings or {})}
        super().__init__(groups=sizes, directory=directory, settings=secured)

    def _nameserver_settings(self):
        credentials = Path(self._settings["access"]["credentials"])
        return {**super()._nameserver_settings(), "credentials": credentials, "access": "reads"}

    def start(self):
        super().start()
        self.manage(lambda admin: admin.users().create(self.user.access_key, self.user.secret_key))
        self.manage(lambda admin: admin.users().grant(self.user.access_key, self.rules))
        environment = {
            "DLEDGER_ACCESS_KEY": self.user.access_key,
            "DLEDGER_SECRET_KEY": self.user.secret_key,
            "DLEDGER_TLS_CA": str(self.certificates.ca),
        }
        self._ends.enter_context(mock.patch.dict(os.environ, environment))
        if self.is_group_down:
            self.lose_majority()

    def close(self):
        super().close()
        if os.getpid() == self._pid:
            self._ends.close()

    def manage(self, work):
        """Run `work(admin)` as the cluster's own user and return its result."""
        nameserver, admin = self._running()
        return nameserver.run(work(admin))

    def lose_majority(self):
        """Kill the leader of broker-b and as many followers as it takes to prevent an election."""
        leader = self.leader(DOWN)
        followers = [replica for replica in self.replicas(DOWN) if replica != leader]
        for replica in followers[: len(followers) // 2]:
            self.kill(replica)
        self.kill(leader)  # last, or the followers could elect one of them first

    @contextlib.contextmanager
    def whole(self):
        """Have all broker groups serve within the block, as changes to topics require."""
        if not self.is_group_down:
            yield
            return
        self.restart(*[name for name in self.replicas(DOWN) if self.state(name) == "down"])
        self.wait_until_serving()
        yield
        self.lose_majority()

    def create_topic(self, name, *, queue_count=None, groups=None, attributes=None):
        """Create a topic. A test written for one broker group gets exactly `queue_count` queues."""
        if queue_count and self._expects_one_group and not attributes:
            super().create_topic(name, queue_count=queue_count, groups=self.groups[:1])
            return
        with self.whole():
            super().create_topic(name, queue_count=queue_count, groups=groups)
            if attributes:
                self.manage(lambda admin: admin.inspector().change_topic(name, attributes))
            if attributes == PRIORITIES:
                wait_until(lambda: self._route(name).has_priorities, "the route has priorities")

    def _route(self, topic):
        return self.manage(lambda admin: admin._session.route(topic, refresh=True))


def pytest_addoption(parser):
    parser.addoption("--group-down", action="store_true", help="keep one broker group down")


def pytest_configure(config):
    RealisticCluster.is_group_down = config.getoption("--group-down")
    for module in (dledger.testing, dledger.testing.cluster, dledger.testing.async_cluster):
        module.LocalCluster = RealisticCluster


def pytest_collection_modifyitems(config, items):
    """Keep the tests that run on a real cluster and do not need more of it than there is."""
    excluded = NEED_PLAIN_CLUSTER + (NEED_ALL_GROUPS if RealisticCluster.is_group_down else ())
    kept = [
        item
        for item in items
        if _uses_cluster(item) and not any(name in item.nodeid for name in excluded)
    ]
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = kept


def _uses_cluster(item):
    """Return whether a test, or a fixture or helper in its module, names a real cluster."""
    names = (item.function.__name__, *item.fixturenames, *item.function.__code__.co_names)
    found = [inspect.unwrap(vars(item.module).get(name)) for name in names]
    own = [
        each
        for each in found
        if inspect.isfunction(each) and each.__module__ == item.module.__name__
    ]
    source = "".join(map(inspect.getsource, own))
    return "LocalCluster" in source or "RealisticCluster" in source
