"""RocketMQ's official consumers through a forced switch and three restores.

Each client's program runs its case `recovery` on a topic of its own, until its stdin ends. It has
one consumer of each of its kinds, in the consumer group `TOPIC-KIND`:

    push      clustering and concurrent; the only kind over gRPC, where its group is `TOPIC-group`
    all       broadcasting, with its offsets in a file
    ordered   an ordered push consumer
    pull      a `DefaultLitePullConsumer` that commits each batch when it is done
    late      the same, but it is replaced directly after its late commit

A consumer reports a delivery as the event `received`. It then waits while the file `KIND.NAME.hold`
exists in its working directory, and fails the message if `KIND.NAME.fail` does. A remoting program
also sends the message `own` at its start. Java's seeks to each offset that it reads from stdin.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from dledger import AsyncAdmin, AsyncProducer, Message, MessageQueue
from interop.programs import PROGRAMS
from interop.session import Session
from interop.sites.cluster import APPS, EAST, QUEUES_PER_GROUP, WEST, Cluster, Sites, wait_for
from interop.sites.events import Event
from interop.sites.report import Report, some
from jepsen_tests.hosts.network import CONTROL
from jepsen_tests.hosts.shell import HarnessError

_JAVA_KINDS: Final = ("push", "all", "ordered", "pull", "late")
# The kinds of consumer of each client.
CLIENTS: Final = {
    **dict.fromkeys(("java-4.9.8", "java-5.3.3"), _JAVA_KINDS),
    **dict.fromkeys(("go", "node", "cpp"), _JAVA_KINDS[:2]),
    **dict.fromkeys(("grpc-java", "grpc-go", "grpc-node", "grpc-python"), _JAVA_KINDS[:1]),
}
MQADMIN: Final = "admin-5.3.3"
# These clients may wait for the east's return. Node's takes no second endpoint. Go's keeps dialing
# for a queue that it has dropped, and meanwhile holds the lock that all its requests need.
_WAITING: Final = ("grpc-node", "grpc-go")
_BROKER: Final = "broker-a"
# More are new than lost, so that a reused offset would skip some without a sign.
_LOST, _NEW = 10, 15


class Client:
    """The process of one client's program, and the events since the last `forget`."""

    def __init__(self, name: str, cluster: Cluster) -> None:
        self.name, self.kinds = name, CLIENTS[name]
        self.is_grpc = PROGRAMS[name].family == "grpc"
        prefix = name.replace(".", "")
        self.topic = f"{prefix}-recovery"
        self.events: list[Event] = []
        self._home = cluster.directory / name
        self._home.mkdir()
        self._command = [
            *cluster.sites.network.command_prefix(APPS),
            *("env", f"--chdir={self._home}", f"HOME={self._home}"),
            *PROGRAMS[name].command(self._home),
            *(cluster.grpc_endpoints if self.is_grpc else cluster.nameserver, prefix, "recovery"),
        ]

    def start(self) -> Session:
        """Start the process."""
        self.session = Session(self._command, self._home / "stderr.log")
        return self.session

    def group(self, kind: str) -> str:
        """Return the consumer group of a kind."""
        return f"{self.topic}-{'group' if self.is_grpc else kind}"

    def rule(self, kind: str, name: str, action: str) -> Path:
        """Return the file that makes a consumer hold or fail a message."""
        return self._home / f"{kind}.{name}.{action}"

    def forget(self) -> None:
        """Drop the events so far."""
        list(self.session.records(0.01))
        self.events.clear()

    def received(self, kind: str) -> list[str]:
        """Return the names of the messages that a consumer has received, in order."""
        for record in self.session.records(0.01):
            if "verdict" in record:
                raise HarnessError(f"{self.name} has ended: {record['detail']}")
            self.events.append(msgspec.convert(record, Event))
        return [event.name for event in self.events if event.group == kind]

    def lacks(self, kinds: Iterable[str], names: Collection[str]) -> list[str]:
        """Return which of these messages its consumers of these kinds have not received."""
        seen = {kind: self.received(kind) for kind in kinds if kind in self.kinds}
        return [
            f"{self.name} {kind}: {it}" for kind in seen for it in names if it not in seen[kind]
        ]


class Recovery:
    """The scenario. Its cluster has no TLS, which most of these clients lack."""

    def __init__(self, sites: Sites, directory: Path, names: Sequence[str], report: Report) -> None:
        self._cluster = Cluster(
            sites, directory, groups=[_BROKER], has_tls=False, first_port=13_000
        )
        self._report = report
        self._clients = [Client(name, self._cluster) for name in names]
        self._sessions = contextlib.ExitStack()
        self._kept: dict[str, dict[str, int]] = {}  # offsets by message and topic, as first sent
        sites.clean_up.add("official clients", self._stop_clients)

    def run(self) -> None:
        """Lose messages four times."""
        cluster, step = self._cluster, self._report.step
        step("recovery: starting the cluster and the clients")
        cluster.sites.cut()
        cluster.start(EAST, WEST)
        cluster.create_topics(*(client.topic for client in self._clients))
        cluster.wait_standbys(WEST)
        self._start_clients()
        for queue_id in range(QUEUES_PER_GROUP):
            self._probe(queue_id)

        step("a forced switch")
        self._keep("switch", EAST)
        cluster.wait_standbys(WEST)
        cluster.sites.cut((EAST, WEST))
        self._lose("switch")
        cluster.kill(EAST)
        self._forget()
        cluster.switch(WEST, "--force", "--yes")
        self._send_new("switch")
        others = [client for client in self._clients if client.name not in _WAITING]
        self._wait(
            lambda: [it for client in others for it in client.lacks(["push"], ["switch-new"])]
        )
        step("the east returns as a standby")
        cluster.sites.cut((APPS, EAST))
        cluster.start(EAST)
        cluster.wait_standbys(EAST)
        cluster.sites.cut()
        self._check("switch", "switch")

        step("a restore")
        self._keep("restore", WEST)
        self._lose("restore")
        self._restore("restore")
        self._send_new("restore")
        self._check("restore", "restore")

        step("a restore from before the switch, which knows none of the consumers' offsets")
        self._restore("switch")
        del self._kept["restore-failing"]
        self._send_new("earlier")
        self._check("earlier", "switch")

        step("a restore while the consumers are stopped")
        self._keep("restart", EAST)
        self._lose("restart")
        self._stop_clients()
        self._restore("restart")
        self._send_new("restart")
        self._start_clients()
        self._check("restart", "restart")
        self._check_mqadmin()
        self._stop_clients()
        ended = list(cluster.failures().values())
        self._report.check(not ended, f"servers that ended by themselves: {some(ended)}")
        cluster.close()

    # --- steps ------------------------------------------------------------------------------------

    def _start_clients(self) -> None:
        for client in self._clients:
            self._sessions.enter_context(client.start())
        for client in self._clients:  # so that all end at once
            self._sessions.callback(client.session.close_input)

    def _stop_clients(self) -> None:
        self._sessions.close()

    def _probe(self, queue_id: int) -> None:
        """Send until every consumer reads a queue, because some begin at its end."""

        def lacking() -> list[str]:
            self._send(queue_id, [f"probe-{queue_id}"])
            return self._lacking(_JAVA_KINDS, f"probe-{queue_id}")

        self._wait(lacking)

    def _keep(self, stage: str, site: str) -> None:
        """Take a backup that ends with a message in the hands of each `push` consumer."""
        cluster, failing = self._cluster, f"{stage}-failing"
        self._wait(self._uncommitted)
        for client in self._clients:
            client.rule("push", failing, "hold").touch()
        self._kept[failing] = self._send(0, [failing])
        self._wait(lambda: self._lacking(_JAVA_KINDS, failing))
        backup = cluster.directory / f"backup-{stage}"
        cluster.command("backup", str(backup), "--cluster", str(cluster.plan), host=site)

    def _lose(self, stage: str) -> None:
        """Let the consumers fail that message and read on. Pull consumers keep their last batch."""
        failing, lost = f"{stage}-failing", [f"{stage}-lost-{n}" for n in range(_LOST)]
        for client in self._clients:
            client.forget()
            client.rule("push", failing, "hold").rename(client.rule("push", failing, "fail"))
            for kind, action in (("pull", "hold"), ("late", "hold"), ("late", "fail")):
                client.rule(kind, lost[-1], action).touch()
        self._send(0, lost)
        # A second delivery shows that the broker has taken the retry over.
        self._wait(lambda: self._lacking(["push"], failing) + self._lacking(_JAVA_KINDS, *lost))
        # The offset of a group that pops stays before a message that awaits its retry.
        pulling = [
            it.group(kind) for it in self._clients if not it.is_grpc for kind in ("push", "ordered")
        ]
        self._wait(lambda: [group for group in self._uncommitted() if group in pulling])

    def _restore(self, stage: str) -> None:
        cluster = self._cluster
        cluster.kill(EAST, WEST)
        cluster.restore(cluster.directory / f"backup-{stage}")
        self._forget()
        cluster.start(EAST, WEST)

    def _send_new(self, stage: str) -> None:
        wait_for("the cluster serves", lambda: self._send(1, [f"{stage}-new"]))
        self._send(0, _new(stage))

    def _forget(self) -> None:
        """Drop the events so far, and fail no more messages."""
        for client in self._clients:
            client.forget()
            for failing in self._kept:
                client.rule("push", failing, "fail").unlink(missing_ok=True)

    # --- checks -----------------------------------------------------------------------------------

    def _check(self, stage: str, kept: str) -> None:
        """Check what arrives in a stage, whose log continues that of the stage `kept`."""
        cluster, failing, new = self._cluster, f"{kept}-failing", _new(stage)
        with contextlib.suppress(HarnessError):  # the checks below name what is missing
            self._wait(lambda: self._lacking(("push", "all", "ordered"), *new))
        for client in self._clients:
            for kind in ("pull", "late"):
                client.rule(kind, f"{stage}-lost-{_LOST - 1}", "hold").unlink(missing_ok=True)
            for offsets in self._kept.values():
                client.session.write_line(str(offsets[client.topic]))

        def lacking(client: Client) -> list[str]:
            seeks = len(self._kept) * ("pull" in client.kinds) - len(client.received("seek"))
            missing = client.lacks(client.kinds, [*new, f"{stage}-new"])
            return missing + client.lacks(["push"], [failing]) + ["a seek"] * seeks

        with contextlib.suppress(HarnessError):
            self._wait(lambda: [it for client in self._clients for it in lacking(client)])
        for client in self._clients:
            faults = [f"missing {it}" for it in lacking(client)]
            stored = {(it.body.decode(), it.queue_offset) for it in cluster.read([client.topic])}
            for it in client.events:
                if it.offset >= 0 and (it.name, it.offset) not in stored:
                    faults.append(f"{it.group} has {it.name} at the wrong offset {it.offset}")
                # Only an unknown offset of a broadcasting consumer starts over.
                is_expected = it.name.startswith((stage, failing, "own")) or it.group == "seek"
                if not is_expected and (it.group, stage) != ("all", "earlier"):
                    faults.append(f"{it.group} repeats {it.name}")
            if "pull" in client.kinds:
                if (found := client.received("seek")) != list(self._kept):
                    faults.append(f"the seeks found {found}")
                if [it for it in client.received("ordered") if it in new] != new:
                    faults.append("out of order")
            self._report.check(not faults, f"{client.name}, faults: {some(faults)}")
        self._wait(self._uncommitted)

    def _check_mqadmin(self) -> None:
        """Check that `consumerProgress` prints a group's exact offsets, and no lag."""
        cluster, client = self._cluster, self._clients[0]
        self._wait(self._uncommitted)
        ends = {it.queue_id: it.queue_offset + 1 for it in cluster.read([client.topic])}
        *java, _ = PROGRAMS[MQADMIN].command(cluster.directory)
        output = subprocess.run(
            [
                *(*cluster.sites.network.command_prefix(CONTROL), *java),
                f"-Drocketmq.home.dir={cluster.directory}",
                *("org.apache.rocketmq.tools.command.MQAdminStartup", "consumerProgress"),
                *("-g", client.group("push"), "-n", cluster.nameserver),
            ],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=60,
            check=False,
        ).stdout
        rows = (rf"{_BROKER} +{queue_id} +{end} +{end} +0 " for queue_id, end in ends.items())
        is_right = all(re.search(row, output) for row in rows)
        self._report.check(is_right, f"mqadmin consumerProgress: {'exact' if is_right else output}")

    # --- observations -----------------------------------------------------------------------------

    def _send(self, queue_id: int, names: Sequence[str]) -> dict[str, int]:
        """Send these messages to every topic, and return the last offset in each."""

        async def send() -> dict[str, int]:
            offsets = {}
            async with AsyncProducer(nameserver=self._cluster.nameserver) as producer:
                for topic in (client.topic for client in self._clients):
                    queue = MessageQueue(topic, _BROKER, queue_id)
                    for name in names:
                        result = await producer.send(Message(topic, name.encode()), queue=queue)
                        offsets[topic] = result.queue_offset
            return offsets

        return self._cluster.sites.run(CONTROL, send)

    def _lacking(self, kinds: Sequence[str], *names: str) -> list[str]:
        return [it for client in self._clients for it in client.lacks(kinds, names)]

    def _uncommitted(self) -> list[str]:
        """Return the consumer groups whose offset in the first queue is not its end."""

        async def ask(admin: AsyncAdmin) -> list[str]:
            return [
                client.group(kind)
                for client in self._clients
                for kind in client.kinds
                if kind != "all"
                and not any(
                    it.queue.queue_id == 0 and it.consumer_offset == it.broker_offset
                    for it in await admin.consumer_progress(client.group(kind), client.topic)
                )
            ]

        return self._cluster.admin(ask)

    @staticmethod
    def _wait(outstanding: Callable[[], list[str]]) -> None:
        """Wait until nothing is outstanding."""

        def is_done() -> bool:
            if rest := outstanding():
                raise HarnessError(some(rest))
            return True

        wait_for("the consumers", is_done)


def _new(stage: str) -> list[str]:
    return [f"{stage}-new-{n}" for n in range(_NEW)]
