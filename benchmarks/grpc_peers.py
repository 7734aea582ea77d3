"""RocketMQ's official Java gRPC client against dledger and against Apache's proxy.

    python benchmarks/grpc_peers.py [--seconds 10] [--only ours|apache]

Each system runs three replicas on this machine. Messages are 1 KiB and are acknowledged once a
majority has them on disk. dledger runs as with `dledger up`. Apache RocketMQ runs a master with an
in-process proxy (local mode) and two slaves. Needs Java 17 and Maven, which downloads the jars on
first use.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.machine import processor_s
from benchmarks.peers.servers import Servers, StartError
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger import Admin, DLedgerError

ROOT = Path(__file__).resolve().parents[1]
JARS = ROOT / "build" / "grpc"
HERE = Path(__file__).parent / "grpc_load"
VERSION, TOPIC, READY_S = "5.3.3", "load", 60.0
PHASES = {
    "one": "sends, one after the other",
    "many": "sends, {} outstanding",
    "push": "to a push consumer, 200 a second",
    "through": "sent and consumed, {} outstanding",
}
BROKER = """brokerClusterName=DefaultCluster
brokerName=apache-a
brokerId={number}
brokerRole={role}
flushDiskType=SYNC_FLUSH
inSyncReplicas=2
brokerIP1=127.0.0.1
brokerIP2=127.0.0.1
namesrvAddr=127.0.0.1:{nameserver}
listenPort={port}
haListenPort={ha_port}
storePathRootDir={directory}/store
storePathCommitLog={directory}/store/commitlog
mappedFileSizeCommitLog=268435456
diskMaxUsedSpaceRatio=98
waitTimeMillsInSendQueue=10000
osPageCacheBusyTimeOutMills=10000
"""
OPENED = ("java.base/sun.nio.ch", "java.base/java.nio", "java.base/jdk.internal.ref")


class Deployment(NamedTuple):
    """Client endpoints and process ids of a running system."""

    endpoints: str
    pids: list[int]


class Result(NamedTuple):
    """The result of one phase."""

    rate: float
    p50_ms: float
    p99_ms: float
    cpu_s: float  # total of all servers
    count: int


def fetch(pom: Path, name: str) -> Path:
    """Return a folder of jars, downloading them with Maven on first use."""
    folder = JARS / name
    if not folder.is_dir():
        command = ["mvn", "-q", "-B", "-f", str(pom), "dependency:copy-dependencies"]
        command += ["-DincludeScope=runtime", f"-DoutputDirectory={folder}.new"]
        subprocess.run(command, check=True)
        Path(f"{folder}.new").rename(folder)
    return folder


@contextmanager
def ours(directory: Path) -> Iterator[Deployment]:
    """Run the cluster that `dledger up` starts."""
    spec = ClusterSpec()
    spec = ClusterSpec(port_base=free_port_base(spec.port_count))
    with LocalCluster(directory, spec) as cluster:
        create_topic(cluster.nameserver)
        replicas = cluster.status().groups[0].replicas
        yield Deployment(cluster.grpc, [replica.pid for replica in replicas if replica.pid])


@contextmanager
def apache(directory: Path) -> Iterator[Deployment]:
    """Run a nameserver, a master with an in-process proxy, and two slaves."""
    jars = fetch(HERE / "pom.xml", f"apache-{VERSION}")
    servers = Servers(directory)
    base = free_port_base(30)
    grpc, remoting = base + 1, base + 2

    def java(name: str, heap: str, main: str, *arguments: str) -> None:
        home = directory / name
        home.mkdir()
        command = ["java", f"-Xmx{heap}", "-XX:MaxDirectMemorySize=1g", f"-Duser.home={home}"]
        command += [f"--add-opens={package}=ALL-UNNAMED" for package in OPENED]
        command += [f"--add-exports={package}=ALL-UNNAMED" for package in OPENED]
        (home / "conf").mkdir()
        command += ["-cp", f"{home}/conf:{jars}/*", main, *arguments]
        servers.start(name, command, {"ROCKETMQ_HOME": str(home)})

    def port_of(number: int) -> int:
        return base + 6 + 5 * number  # a broker also listens on its port minus 2

    try:
        (directory / "namesrv.conf").write_text(f"listenPort={base}\n")
        startup = "org.apache.rocketmq.namesrv.NamesrvStartup"
        java("namesrv", "128m", startup, "-c", str(directory / "namesrv.conf"))
        servers.wait_port("namesrv", base)
        for number in range(3):
            text = BROKER.format(
                number=number,
                role="SLAVE" if number else "SYNC_MASTER",
                nameserver=base,
                port=port_of(number),
                ha_port=port_of(number) + 1,
                directory=directory / f"n{number}",
            )
            (directory / f"n{number}.conf").write_text(text)
        proxy = {
            "rocketMQClusterName": "DefaultCluster",
            "proxyMode": "LOCAL",
            "grpcServerPort": grpc,
            "remotingListenPort": remoting,
            "namesrvAddr": f"127.0.0.1:{base}",
        }
        (directory / "proxy.json").write_text(json.dumps(proxy))
        arguments = ["-pm", "local", "-pc", str(directory / "proxy.json")]
        arguments += ["-bc", str(directory / "n0.conf"), "-n", f"127.0.0.1:{base}"]
        java("n0", "1g", "org.apache.rocketmq.proxy.ProxyStartup", *arguments)
        for number in (1, 2):
            startup = "org.apache.rocketmq.broker.BrokerStartup"
            java(f"n{number}", "1g", startup, "-c", str(directory / f"n{number}.conf"))
        servers.wait_port("n0", grpc)
        until(lambda: len(registered(f"127.0.0.1:{base}")) == 3, "three brokers register", servers)
        create_topic(f"127.0.0.1:{base}")
        time.sleep(12)  # let the slaves get the topic and log, and the proxy the route
        yield Deployment(f"127.0.0.1:{grpc}", [servers.pid(f"n{number}") for number in range(3)])
    finally:
        servers.stop()


def registered(nameserver: str) -> dict[int, str]:
    try:
        with Admin(nameserver=nameserver) as admin:
            brokers = admin.cluster().brokers
            return dict(next(iter(brokers.values())).addresses) if brokers else {}
    except DLedgerError:
        return {}


def create_topic(nameserver: str) -> None:
    with Admin(nameserver=nameserver) as admin:
        admin.create_topic(TOPIC, queue_count=8)


def until(condition: Callable[[], object], what: str, servers: Servers) -> None:
    deadline = time.monotonic() + READY_S
    while not condition():
        ended = servers.ended()
        if ended or time.monotonic() > deadline:
            name = ended[0] if ended else "n0"
            raise StartError(
                f"timed out waiting until {what}; {name}:\n{servers.output(name)[-1500:]}"
            )
        time.sleep(0.1)


def measure(deployment: Deployment, seconds: float, outstanding: int) -> dict[str, Result]:
    """Run the Java load generator against a running system."""
    client = fetch(ROOT / "interop" / "grpc" / "java" / "pom.xml", "client")
    home = tempfile.mkdtemp(prefix="grpc-load-")
    command = ["java", "-Xmx512m", f"-Duser.home={home}", "-cp", f"{client}/*"]
    command += [
        str(HERE / "Load.java"),
        deployment.endpoints,
        TOPIC,
        str(seconds),
        str(outstanding),
    ]
    results: dict[str, Result] = {}
    try:
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            for line in process.stdout:
                word, *rest = line.split()
                if word == "begin":
                    before = processor_s(*deployment.pids)
                elif word == "end":
                    name, count, rate, p50, p99 = rest
                    used = processor_s(*deployment.pids) - before
                    results[name] = Result(float(rate), float(p50), float(p99), used, int(count))
        if process.returncode:
            raise SystemExit(f"the client exited with status {process.returncode}")
    finally:
        shutil.rmtree(home, ignore_errors=True)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=10.0, help="duration of each phase")
    parser.add_argument("--outstanding", type=int, default=256)
    parser.add_argument("--only", choices=["ours", "apache"])
    options = parser.parse_args()
    print("| | | messages/s | p50 ms | p99 ms | messages/s for each core used |")
    print("|---|---|---:|---:|---:|---:|")
    for system in (ours, apache):
        if options.only not in (None, system.__name__):
            continue
        with (
            tempfile.TemporaryDirectory(prefix="grpc-peers-") as directory,
            system(Path(directory)) as deployment,
        ):
            results = measure(deployment, options.seconds, options.outstanding)
        for name, r in results.items():
            what = PHASES[name].format(options.outstanding)
            per_core = r.count / r.cpu_s if r.cpu_s else 0
            times = f"{r.p50_ms:.1f} | {r.p99_ms:.1f}" if r.p50_ms else "| "
            print(f"| {system.__name__} | {what} | {r.rate:,.0f} | {times} | {per_core:,.0f} |")


if __name__ == "__main__":
    main()
