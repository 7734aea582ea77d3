"""Several in-process broker groups with their nameservers, for tests of the catalog."""

import asyncio
import contextlib

from broker.replicated.catalog_table import read_rows
from dledger.client.admin.partial_cluster import PartialAdmin
from dledger.client.config import AdminConfig
from nameserver.server import NameserverConfig, NameserverServer
from tests.support.brokers import InspectableBroker, config_for, serving_leader
from tests.support.cluster import QUICK
from tests.support.ports import free_ports
from tests.support.waiting import until

SLOW_RAFT = {
    "heartbeat_ms": 200,
    "election_timeout_min_ms": 700,
    "election_timeout_max_ms": 1200,
    "check_quorum_ms": 1800,
}


class BrokerGroups:
    """Broker groups by name. `running` has the replicas of each, by id."""

    def __init__(self, directory, nameservers):
        self.directory = directory
        self.nameservers = nameservers
        self.addresses = [f"127.0.0.1:{each.port}" for each in nameservers]
        self.admin = PartialAdmin(
            nameserver=";".join(self.addresses), config=AdminConfig(session=QUICK)
        )
        self.running = {}
        self._replicas = {}

    async def start(self, *names, replicas=1, **changes):
        """Start the replicas that are not running, with the data that they have."""
        for name in names:
            if name not in self._replicas:
                ports = iter(free_ports(2 * replicas))
                self._replicas[name] = [
                    {
                        "id": f"{name}-{number}",
                        "address": f"127.0.0.1:{next(ports)}",
                        "raft_address": f"127.0.0.1:{next(ports)}",
                    }
                    for number in range(replicas)
                ]
            brokers = self.running.setdefault(name, {})
            for each in self._replicas[name]:
                if each["id"] not in brokers:
                    broker = InspectableBroker(self.config(name, each["id"], **changes))
                    await broker.start()
                    brokers[each["id"]] = broker

    def config(self, name, replica_id, **changes):
        values = {"broker_name": name, "nameservers": self.addresses, "raft": SLOW_RAFT, **changes}
        return config_for(self.directory, replica_id, self._replicas[name], **values)

    async def stop(self, *names):
        for name in names:
            await asyncio.gather(*(each.crash() for each in self.running.pop(name).values()))

    async def leader(self, name):
        return await serving_leader(self.running[name])

    async def kill_leader(self, name):
        broker = await self.leader(name)
        await self.running[name].pop(broker.config.replica_id).crash()

    async def catalog(self, name):
        return (await self.leader(name))._services.catalog

    async def status(self, name):
        return (await self.catalog(name)).peers.status()

    async def rows(self, name):
        return read_rows((await self.leader(name)).store.rows)

    async def owner(self, *names):
        """Wait for one owner that lists the broker groups, and for equal copies. Return it."""
        names, statuses = names or list(self.running), []

        async def settled():
            catalogs = {name: await self.catalog(name) for name in names}
            statuses[:] = [each.peers.status() for each in catalogs.values()]
            owners = [each.name for each in statuses if each.is_owner]
            if len(owners) != 1 or len({(it.promise, it.version) for it in statuses}) > 1:
                return None
            members = catalogs[owners[0]].peers.members()
            return all(members.get(it.name) is it.state for it in statuses) and owners[0]

        owner = await until(settled, lambda: f"one owner and equal copies: {statuses}")
        assert len({tuple(await self.rows(name)) for name in names}) == 1
        return owner


@contextlib.asynccontextmanager
async def broker_groups(directory, *names, nameservers=1, **options):
    servers = [NameserverServer(NameserverConfig(port=0)) for _ in range(nameservers)]
    for server in servers:
        await server.start()
    groups = BrokerGroups(directory, servers)
    try:
        await groups.start(*names, **options)
        async with groups.admin:
            yield groups
        assert not any(it.failure for each in groups.running.values() for it in each.values())
    finally:
        await groups.stop(*groups.running)
        for server in servers:
            await server.stop()
