"""A whole cluster in one container, as docs/operations/containers.md describes it."""

import asyncio
import json
from collections.abc import Iterator

import pytest
import yaml

from dledger.grpc import definitions_pb2 as pb
from tests.deploy.containers import PAGE, follow, inspect, on_loopback, python_in
from tests.deploy.load import Load
from tests.deploy.manual import blocks
from tests.deploy.shell import eventually, run, succeeds
from tests.support.grpc_clients import connected

NAME = "dledger"
NETWORK = "single"
INSIDE = ["docker", "exec", "-i", NAME]
LOCAL_PYTHON = ["env", "DLEDGER_NAMESERVER=127.0.0.1:9876", "python"]
VOLUME = "--volume=dledger:/var/lib/dledger"
PORTS = "--publish=127.0.0.1:9876-9885:9876-9885"


@pytest.fixture(autouse=True)
def network(image: str) -> Iterator[None]:
    run("docker", "tag", image, "dledger")
    run("docker", "network", "create", "--subnet=10.7.0.0/24", NETWORK)
    yield
    print(output())
    succeeds("docker", "rm", "--force", "--volumes", NAME)
    run("docker", "volume", "rm", "--force", "dledger")
    run("docker", "network", "rm", NETWORK)


@pytest.fixture
def neighbour(image: str) -> list[str]:
    return python_in(NETWORK, image, f"{NAME}:9876")


def start(*arguments: str) -> None:
    run("docker", "run", "--detach", f"--name={NAME}", f"--network={NETWORK}", *arguments)


def output() -> str:
    return run("sh", "-c", f"docker logs {NAME} 2>&1", check=False)


def wait_health(wanted: str = "healthy") -> None:
    def has_it() -> bool:
        assert inspect(NAME, "State.Running") == "true", output()
        return inspect(NAME, "State.Health.Status") == wanted

    eventually(has_it, lambda: run("docker", "inspect", "--format={{json .State}}", NAME))


def group(*prefix: str) -> dict:
    return json.loads(run(*prefix, "dledger", "status", "--json"))["groups"][0]


def kill(process: str, data: str = "dledger-data") -> None:
    run(*INSIDE, "sh", "-c", f"kill -KILL $(cat {data}/{process}/pid)")


async def grpc_hosts(address: str) -> set[str]:
    async with connected(address) as client:
        route = await client.done("QueryRoute", topic=pb.Resource(name="load"))
    return {a.host for queue in route.message_queues for a in queue.broker.endpoints.addresses}


def test_the_host_uses_published_ports_and_a_new_container_keeps_the_data() -> None:
    follow("Run a cluster in one container")
    wait_health()
    follow("Run a cluster in one container", 1)
    run("dledger", "topic", "create", "load")
    run("dledger", "doctor")
    assert {each["address"].split(":")[0] for each in group()["replicas"]} == {"127.0.0.1"}
    assert asyncio.run(grpc_hosts("127.0.0.1:9883")) == {"127.0.0.1"}
    with Load(LOCAL_PYTHON) as load:
        run("docker", "stop", NAME)
        assert inspect(NAME, "State.ExitCode") == "0"
        assert output().count(" stopped") == 4
        run("docker", "rm", NAME)
        follow("Run a cluster in one container")
        wait_health()
        load.wait_acknowledged()
    load.check()


def test_a_ci_service_serves_the_runner_and_a_job_container(neighbour: list[str]) -> None:
    service = yaml.safe_load(blocks(PAGE, "Use it as a CI service")[0])["services"][NAME]
    options = [f"--publish={ports}" for ports in service["ports"]]
    options += [f"--env={name}={value}" for name, value in service["env"].items()]
    start(*options, "dledger")
    wait_health()
    run("dledger", "topic", "create", "load")
    assert len(group()["replicas"]) == 1
    with Load(LOCAL_PYTHON) as runner, Load(neighbour) as job:
        pass
    runner.check(neighbour)
    job.check(LOCAL_PYTHON)


def test_a_name_serves_the_host_and_containers_through_a_failover(neighbour: list[str]) -> None:
    start(PORTS, f"--env=DLEDGER_UP_EXPOSE={NAME}", "dledger", "up")
    wait_health()
    run(*INSIDE, "dledger", "topic", "create", "load")
    with on_loopback(NAME), Load(LOCAL_PYTHON) as host, Load(neighbour) as other:
        kill(group()["leader"])
        host.wait_acknowledged()
        other.wait_acknowledged()
    for load in (host, other):
        assert not load.failed
        load.check(neighbour)
    assert "cannot listen" not in run(*INSIDE, "sh", "-c", "cat dledger-data/*/broker.log")


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_killed_container_returns_at_another_address(neighbour: list[str], replicas: int) -> None:
    start(VOLUME, "--ip=10.7.0.100", f"--env=DLEDGER_UP_REPLICAS={replicas}", "dledger")
    wait_health()
    run(*INSIDE, "dledger", "topic", "create", "load")
    with Load(neighbour) as load:
        run("docker", "rm", "--force", NAME)
        start(VOLUME, "--ip=10.7.0.101", "dledger")
        wait_health()
        load.wait_acknowledged()
    load.check()
    run("dledger", "doctor", "--nameserver=10.7.0.101:9876")
    assert asyncio.run(grpc_hosts(group(*INSIDE)["replicas"][0]["grpc_address"])) == {"10.7.0.101"}


def test_the_container_is_healthy_only_while_clients_can_send() -> None:
    options = ["--init", "--health-interval=2s", "--read-only", "--cap-drop=ALL"]
    start(*options, "dledger", "up", "--data=other", "--port-base=7000")
    for processes in (["nameserver-0"], ["broker-a-0", "broker-a-1"]):
        wait_health()
        for process in processes:
            kill(process, "other")
        wait_health("unhealthy")
        run("docker", "restart", NAME)
    wait_health()


def test_a_volume_of_the_previous_release_is_served(old_image: str, neighbour: list[str]) -> None:
    start(VOLUME, old_image, "up", "--timeout=120")
    eventually(lambda: "Ctrl-C" in output(), output)
    run(*INSIDE, "dledger", "topic", "create", "load")
    with Load([*INSIDE, *LOCAL_PYTHON]) as load:
        pass
    run("docker", "stop", "--time=60", NAME)
    run("docker", "rm", NAME)
    start(VOLUME, "dledger")
    wait_health()
    load.check(neighbour)
