"""Apache RocketMQ with DLedger: a Raft group of three brokers, with dledger's client."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from benchmarks.peers import jvm
from benchmarks.peers.remoting import JARS, RemotingPeer, java
from benchmarks.peers.servers import READY_S, Servers, StartError, listens
from cli.cluster import free_port_base
from dledger import AsyncAdmin, DLedgerError

NAME = "apache-a"
BROKER = """brokerClusterName=DefaultCluster
brokerName=apache-a
brokerIP1=127.0.0.1
namesrvAddr=127.0.0.1:{nameserver}
listenPort={port}
storePathRootDir={directory}/store
enableDLegerCommitLog=true
dLegerGroup=apache-a
dLegerPeers={peers}
dLegerSelfId=n{number}
diskMaxUsedSpaceRatio=98
mappedFileSizeCommitLog=268435456
enableBatchPush=true
waitTimeMillsInSendQueue=10000
osPageCacheBusyTimeOutMills=10000
"""
# A broker uses four ports: its own, minus 2 (second listener), plus 1, and DLedger's.
STRIDE = 5


class ApacheRocketMQ(jvm.Nodes, RemotingPeer):
    """Apache RocketMQ, which acknowledges from a majority's memory and syncs later."""

    title = "Apache RocketMQ, DLedger"
    consensus = "Raft"
    synced = "none (in the background)"
    warm_up = 8.0  # for three JVMs
    numbers = range(3)

    def missing(self) -> str | None:
        return jvm.missing(JARS)

    def version(self) -> str:
        return jvm.version(JARS)

    @property
    def nameserver(self) -> str:
        return f"127.0.0.1:{self._base}"

    def start(self, directory: Path) -> None:
        self._servers = Servers(directory)
        self._base = free_port_base(1 + 3 * STRIDE)
        self._killed = None
        home = {"ROCKETMQ_HOME": str(directory)}
        (directory / "namesrv.conf").write_text(f"listenPort={self._base}\n")
        command = [*java("128m", f"-Duser.home={directory}")]
        command += ["org.apache.rocketmq.namesrv.NamesrvStartup", "-c", "namesrv.conf"]
        self._servers.start("namesrv", command, home)
        self._servers.wait_port("namesrv", self._base)
        for number in self.numbers:
            self._start(number)
        self._wait_healthy()

    def _port(self, number: int) -> int:
        return self._base + 3 + number * STRIDE

    def _start(self, number: int) -> None:
        directory = self._servers.directory / f"n{number}"
        directory.mkdir(exist_ok=True)
        (directory / "store" / "lock").unlink(missing_ok=True)
        peers = ";".join(f"n{n}-127.0.0.1:{self._port(n) + 2}" for n in range(3))
        text = BROKER.format(
            nameserver=self._base,
            port=self._port(number),
            directory=directory,
            peers=peers,
            number=number,
        )
        (directory / "broker.conf").write_text(text)
        # 1 GB is enough. Apache's start script would take 8 GB.
        command = java("1g", "-XX:MaxDirectMemorySize=1g", f"-Duser.home={directory}")
        command += ["org.apache.rocketmq.broker.BrokerStartup", "-c", f"{directory}/broker.conf"]
        self._servers.start(f"n{number}", command, {"ROCKETMQ_HOME": str(directory)})

    async def _addresses(self) -> dict[int, str]:
        """Return the registered broker addresses by id. The leader has id 0."""
        async with AsyncAdmin(nameserver=self.nameserver) as admin:
            brokers = (await admin.cluster()).brokers
            return dict(brokers[NAME].addresses) if NAME in brokers else {}

    def _wait_healthy(self) -> None:
        """Wait until all three brokers are registered and listening, and one is leader.

        Raises:
            StartError: A server exited or the wait timed out.
        """
        deadline = time.monotonic() + READY_S
        while True:
            if ended := self._servers.ended():
                raise StartError(f"{ended[0]} ended:\n{self._servers.output(ended[0])[-1500:]}")
            try:
                addresses = asyncio.run(self._addresses())
            except DLedgerError:
                addresses = {}
            places = {self._port(number) for number in range(3)}
            known = {int(address.rpartition(":")[2]) for address in addresses.values()}
            if 0 in addresses and known == places and all(map(listens, places)):
                return
            if time.monotonic() > deadline:
                raise StartError(
                    f"cluster not ready after {READY_S:g} s; registered brokers: {addresses}"
                )
            time.sleep(0.1)

    async def leader(self, topic: str) -> str:
        leader = int((await self._addresses())[0].rpartition(":")[2])
        number = next(number for number in range(3) if self._port(number) == leader)
        return f"n{number}"
