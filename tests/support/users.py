"""A cluster with access control, with helpers to create users and read the audit log."""

import asyncio
import contextlib
import logging

from dledger.access.credentials import (
    Credentials,
    make_credentials,
    make_secret,
    write_credentials,
)
from dledger.client.admin.client import AsyncAdmin
from dledger.client.admin.users import UserRule
from dledger.testing import LocalCluster

LOGGER = logging.getLogger("dledger.audit")


class UserManager:
    """User manager for a test cluster.

    Attributes:
        nameserver: The nameserver address.
        known: Client keyword arguments, by user name.
        folder: The directory for credentials files.
        audit: The lines of the audit log.
    """

    def __init__(self, cluster, folder, own, audit):
        self.cluster = cluster
        self.nameserver = cluster.nameserver
        self.folder = folder
        self.audit = audit
        self.own = self._known_as(own)
        self.known = {}

    def user(self, name, *rules):
        """Create a user with rules like `("Topic:t", "Pub")`; return its client arguments."""
        secret = make_secret()
        self.manage(lambda users: users.create(name, secret))
        if rules:
            self.allow(name, *rules)
        write_credentials(self.file(name), Credentials(access_key=name, secret_key=secret))
        self.known[name] = self._known_as(Credentials(access_key=name, secret_key=secret))
        return self.known[name]

    def allow(self, name, *rules):
        made = [UserRule(resource=resource, actions=actions) for resource, *actions in rules]
        self.manage(lambda users: users.grant(name, made))

    def file(self, name):
        return self.folder / f"{name}.toml"

    def manage(self, work):
        async def run():
            async with AsyncAdmin(**self.own) as admin:
                return await work(admin.users())

        return asyncio.run(run())

    def refusals(self, name):
        return [line for line in self.audit if f"refused: user={name} " in line]

    def _known_as(self, who):
        return {
            "nameserver": self.nameserver,
            "access_key": who.access_key,
            "secret_key": who.secret_key,
        }


class _Lines(logging.Handler):
    def __init__(self, lines):
        super().__init__()
        self.lines = lines

    def emit(self, record):
        self.lines.append(record.getMessage())


@contextlib.contextmanager
def cluster_with_users(folder, *, replicas=3, groups=1, **more):
    """Run a cluster with access control and extra settings, and yield its user manager."""
    own, lines = make_credentials(), []
    handler = _Lines(lines)
    write_credentials(folder / "own.toml", own)
    level = LOGGER.level
    LOGGER.addHandler(handler)
    LOGGER.setLevel(logging.INFO)
    settings = {"access": {"credentials": str(folder / "own.toml")}, **more}
    try:
        with LocalCluster(replicas=replicas, groups=groups, settings=settings) as cluster:
            yield UserManager(cluster, folder, own, lines)
    finally:
        LOGGER.setLevel(level)
        LOGGER.removeHandler(handler)
