"""Tests of what differs on Windows. Only the plugin `tests.platforms.windows` collects them."""

import importlib
import socket
import subprocess
import sys
import urllib.request

import pytest

from cli.__main__ import run
from cli.command_groups import SERVER_COMMANDS
from dledger import Message, Producer
from dledger.access.credentials import make_credentials, write_credentials
from dledger.testing import LocalCluster
from tests.support.certificates import Certificates
from tests.support.ports import free_port
from tests.support.programs import run_alone, run_program, stored
from tests.support.waiting import wait_until

REFUSAL = "is not available on Windows, where dledger's servers do not run: use WSL"
DLEDGER = [sys.executable, "-m", "dledger"]
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
REQUIRED = {
    "backup": ["copy"],
    "restore": ["copy"],
    "broker-group add-replica": ["broker-a"],
    "cluster init": ["--hosts", "127.0.0.1"],
}


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as running:
        running.create_topic("orders")
        with Producer(nameserver=running.nameserver) as producer:
            producer.send(Message("orders", b"first"))
        yield running


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_every_module_of_the_client_and_the_command_can_be_imported():
    program = """
import cli, dledger, importlib, pkgutil
for package in (cli, dledger):
    for found in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
        if not {"__main__", "django", "programs"} & set(found.name.split(".")):
            tell(importlib.import_module(found.name).__name__)
"""
    assert ["cli.web.server"] in run_alone(program)


def test_message_ids_are_right_although_pysyncobj_patches_the_socket_module():
    program = """
from dledger.message.ids import pack_host
tell(pack_host("127.0.0.1", 1).hex(), pack_host("::1", 1).hex())
"""
    packed = run_alone(program, first="import pysyncobj")
    assert packed == [["7f00000100000001", "0" * 31 + "100000001"]]


@pytest.mark.parametrize("command", SERVER_COMMANDS)
def test_a_server_command_refuses_but_has_its_help(command, capsys, tmp_path):
    assert run([*command.split(), *REQUIRED.get(command, [])]) == 2
    assert f"error: `dledger {command}` {REFUSAL}" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
    assert run([*command.split(), "--help"]) == 0


def test_only_the_tests_that_need_a_cluster_fail(tmp_path):
    (tmp_path / "test_shop.py").write_text(
        "from dledger.testing import LocalCluster\n"
        "def test_plain(): pass\n"
        "def test_fixture(dledger_topic): pass\n"
        "def test_class(): LocalCluster()\n"
    )
    done = subprocess.run([sys.executable, "-m", "pytest"], text=True, timeout=200, **PIPES)
    assert "1 failed, 1 passed, 1 error" in done.stdout
    assert f"the fixture dledger_cluster {REFUSAL}" in done.stdout
    assert f"LocalCluster {REFUSAL}" in done.stdout


def test_the_commands_that_talk_to_a_cluster(cluster, capsys):
    for line in (
        "status",
        "topic create bills",
        "topic list",
        "topic show orders",
        "topic disk",
        "topic delete bills --yes",
        "consume orders --group shop --from earliest --count 1",
        "consumer list",
        "consumer progress --group shop",
        "dlq list",
        "config show",
        "bench send --messages 100",
        "broker-group transfer-leader broker-a",
    ):
        code = run([*line.split(), "--nameserver", cluster.nameserver])
        assert code == 0, (line, capsys.readouterr().err)
    wait_until(lambda: run(["doctor", "--nameserver", cluster.nameserver]) == 0)


def test_a_cluster_with_users_and_tls(tmp_path):
    certificates, user = Certificates(tmp_path), tmp_path / "user.toml"
    write_credentials(user, make_credentials())
    tls = {"certificate": str(certificates.file()), "ca": str(certificates.ca)}
    settings = {"tls": {"mode": "enforcing", **tls}, "access": {"credentials": str(user)}}
    with LocalCluster(1, settings=settings) as secured:
        secured.create_topic("secrets")
        command = [*DLEDGER, "--ca", certificates.ca, "--credentials", user]
        for line in ("produce secrets", "consume secrets --group g --from earliest --count 1"):
            arguments = [*command, *line.split(), "--nameserver", secured.nameserver]
            printed = subprocess.check_output(arguments, input=b"hello\n", timeout=100)
    assert printed == b"hello\n"


def test_the_console_serves_pages_and_does_not_share_its_port(cluster):
    address = f"127.0.0.1:{free_port()}"
    command = [*DLEDGER, "console", "--listen", address, "--nameserver", cluster.nameserver]
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with subprocess.Popen(command, text=True, **PIPES | {"stderr": subprocess.STDOUT}) as console:
        try:
            assert any(address in line for line in console.stdout)
            with browser.open(f"http://{address}/topics", timeout=60) as page:
                assert b"orders" in page.read()
            assert b"cannot listen" in subprocess.run(command, timeout=100, **PIPES).stderr
        finally:
            console.kill()


def test_produce_sends_each_line_while_its_pipe_is_open(cluster):
    cluster.create_topic("slow")
    command = [*DLEDGER, "produce", "slow", "--nameserver", cluster.nameserver]
    with subprocess.Popen(command, bufsize=0, **PIPES) as producer:
        producer.stdin.write(b"first\r\n")
        wait_until(lambda: stored(cluster, "slow") == 1)
        producer.communicate(b"second", timeout=100)
    assert (producer.returncode, stored(cluster, "slow")) == (0, 2)


def test_consume_ends_quietly_when_its_reader_has_gone(cluster):
    command = [*DLEDGER, "consume", "orders", "--group", "head", "--from", "earliest"]
    with subprocess.Popen([*command, "--nameserver", cluster.nameserver], **PIPES) as consumer:
        consumer.stdout.close()
        assert b"error" not in consumer.stderr.read().lower()
    assert consumer.returncode == 1


WAITS = {
    "loop": """
with PushConsumer(topic, **everything) as consumer:
    try:
        press.start()
        list(consumer)
    except KeyboardInterrupt:
        tell("stopped")
""",
    "application": """
app = Application()
app.consume(PushConsumer(topic, consume_from="earliest", **everything), lambda _: press.start())
app.run()
tell("stopped")
""",
    "asyncio": """
async def handle(message):
    press.start()

async def main():
    app = AsyncApplication()
    app.consume(AsyncPushConsumer(topic, consume_from="earliest", **everything), handle)
    await app.run()
    tell("stopped")

asyncio.run(main())
""",
}


@pytest.mark.parametrize("wait", WAITS)
def test_ctrl_c_ends_a_waiting_consumer(cluster, wait):
    start = """
press = threading.Timer(0.5, signal.raise_signal, [signal.SIGINT])  # Windows uses a thread too
with Producer(nameserver=nameserver) as producer:
    producer.send(Message(topic, b""))
"""
    assert run_program(cluster, wait, start + WAITS[wait]) == [["stopped"]]


def test_pysyncobj_leaves_the_address_functions_intact():
    importlib.import_module("dledger.raft")
    assert socket.inet_pton(socket.AF_INET, "127.0.0.1") == bytes([127, 0, 0, 1])
    assert socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])) == "127.0.0.1"
