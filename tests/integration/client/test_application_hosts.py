"""Tests for applications in web servers and under `dledger run`, and for their types."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dledger.testing import LocalCluster
from tests.support.ports import free_port_base
from tests.support.programs import run_program, stored
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[3]
SHOP = ROOT / "examples" / "fastapi"

# The request and its job both wait for the file `go`, and then send.
WEB = """
import asyncio, os, time
from fastapi import FastAPI
from dledger import *

app = {kind}()
api = FastAPI(lifespan=app.lifespan)

def wait(name):
    open(name, "w").close()
    while not os.path.exists("go"):
        time.sleep(0.01)

@api.get("/")
async def place():
    {wait}app.producer.send(Message("{kind}", b""))
    await asyncio.to_thread(wait, "request")
    {wait}app.producer.send(Message("{kind}-done", b""))

@app.handler("{kind}", group="{kind}")
{handler} handle(message):
    {in_handler}
    {wait}app.producer.send(Message("{kind}-done", b""))
"""
HANDLERS = {
    "Application": {"wait": "", "handler": "def", "in_handler": "wait('job')"},
    "AsyncApplication": {
        "wait": "await ",
        "handler": "async def",
        "in_handler": "await asyncio.to_thread(wait, 'job')",
    },
}


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as running:
        yield running


@contextlib.contextmanager
def process(cluster, directory, *arguments, **variables):
    environment = os.environ | {"DLEDGER_NAMESERVER": cluster.nameserver} | variables
    environment = {name: value for name, value in environment.items() if value is not None}
    command = [sys.executable, "-P", "-m", *arguments]
    with (directory / "output.log").open("w") as log:
        started = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)
    try:
        yield started
    finally:
        started.kill()
        started.wait()


@pytest.mark.parametrize("kind", HANDLERS)
def test_sigterm_lets_a_web_server_finish_its_requests_and_jobs(cluster, tmp_path, kind):
    (tmp_path / "web.py").write_text(WEB.format(kind=kind, **HANDLERS[kind]))
    port, output = free_port_base(1), (tmp_path / "output.log").read_text
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with (
        ThreadPoolExecutor() as pool,
        process(cluster, tmp_path, "uvicorn", "web:api", "--port", str(port)) as server,
    ):
        wait_until(lambda: "running on" in output(), output)
        response = pool.submit(browser.open, f"http://127.0.0.1:{port}/")
        wait_until(lambda: (tmp_path / "request").exists() and (tmp_path / "job").exists(), output)
        server.terminate()
        wait_until(lambda: "Shutting down" in output(), output)
        (tmp_path / "go").touch()
        response.result().close()
        assert server.wait(60) == -signal.SIGTERM
    assert "Application shutdown complete" in output()
    assert stored(cluster, f"{kind}-done") == 2


HOSTS = {
    "function": "signal.signal(signal.SIGTERM, lambda *_: told.append(1))",
    "loop": "asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, told.append, 1)",
    "exit": "signal.signal(signal.SIGTERM, lambda *_: (told.append(1), sys.exit()))",
}


@pytest.mark.parametrize("host", HOSTS)
def test_run_keeps_the_signal_handler_of_its_host(cluster, host):
    program = f"""
told, app = [], AsyncApplication(nameserver=nameserver)

@app.handler(topic, group=topic)
async def handle(message):
    os.kill(os.getpid(), signal.SIGTERM)
    while app.is_healthy:
        await asyncio.sleep(0.01)
    tell("finished")

async def main():
    {HOSTS[host]}
    before = signal.getsignal(signal.SIGTERM)
    await app.producer.send(Message(topic, b""))
    try:
        await app.run()
    finally:
        tell(told, signal.getsignal(signal.SIGTERM) is before)

asyncio.run(main())
"""
    assert run_program(cluster, f"host-{host}", program) == [["finished"], [[1], True]]


@pytest.mark.parametrize("kind", HANDLERS)
def test_dledger_run_imports_packages_with_the_names_of_its_own(cluster, tmp_path, kind):
    (tmp_path / "cli.py").write_text(f"TOPIC = 'run-{kind}'")
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / "__init__.py").touch()
    (tmp_path / "store" / "jobs.py").write_text(f"""
from cli import TOPIC
from dledger import *

app = {kind}()
app.schedule("tick", Message(TOPIC, b""), every=1)
app.handler(TOPIC, group=TOPIC)(lambda message: print("handled", flush=True))
""")
    output = (tmp_path / "output.log").read_text
    with process(cluster, tmp_path, "dledger", "run", "store/jobs.py", "--json") as worker:
        wait_until(lambda: "handled" in output(), output)
        worker.terminate()
        assert worker.wait(60) == 0, output()
    assert '"message": "application starting: store.jobs:app' in output()


def test_dledger_run_lets_the_application_name_its_cluster(cluster, tmp_path):
    (tmp_path / "jobs.py").write_text(f"""
import os
from dledger import *

os.environ.setdefault("DLEDGER_NAMESERVER", "{cluster.nameserver}")  # as `load_dotenv` does
assert os.environ["DLEDGER_NAMESERVER"] == "{cluster.nameserver}"
app = Application()
app.schedule("tick", Message("dotenv", b""), every=1)
app.handler("dotenv", group="dotenv")(lambda message: print("handled", flush=True))
""")
    output = (tmp_path / "output.log").read_text
    with process(cluster, tmp_path, "dledger", "run", "jobs", DLEDGER_NAMESERVER=None):
        wait_until(lambda: "handled" in output(), output)


@pytest.mark.parametrize(
    ("target", "status", "text"),
    [
        ("shopp:app", 2, "there is no module shopp"),
        ("shop:api", 2, "try shop:app"),
        ("shop", 2, "has no handlers"),
        ("../shop", 2, "expected MODULE:NAME"),
        ("broken", 1, "No module named 'missing'"),
    ],
)
def test_dledger_run_names_a_mistake(cluster, tmp_path, target, status, text):
    (tmp_path / "shop.py").write_text("import dledger; api, app = 1, dledger.Application()")
    (tmp_path / "broken.py").write_text("import missing")
    with process(cluster, tmp_path, "dledger", "run", target) as worker:
        assert worker.wait(60) == status
    assert text in (tmp_path / "output.log").read_text()


@pytest.mark.parametrize("kind", HANDLERS)
def test_a_django_handler_gets_a_new_connection_after_its_own_has_broken(cluster, tmp_path, kind):
    (tmp_path / "settings.py").write_text(
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'db'}}"
    )
    (tmp_path / "jobs.py").write_text(f"""
import time
from asgiref.sync import sync_to_async
from django.db import connection
from dledger import *

def query():
    connection.cursor().execute("select 1")
    time.sleep(0.3)  # while other jobs end
    connection.connection.execute("select 1")
    connection.connection.close()
    print("handled", flush=True)

app = {kind}()
app.schedule("tick", Message("django-{kind}", b""), every=0.1)

@app.handler("django-{kind}", group="django-{kind}", concurrency=2)
{HANDLERS[kind]["handler"]} handle(message):
    {"query()" if kind == "Application" else "await sync_to_async(query)()"}
""")
    output = (tmp_path / "output.log").read_text
    with process(cluster, tmp_path, "dledger", "run", "jobs", DJANGO_SETTINGS_MODULE="settings"):
        wait_until(lambda: output().count("handled") >= 5, output)
    assert "handler failed" not in output()


def test_the_shop_is_short_and_passes_its_test(tmp_path):
    assert len([*filter(None, (SHOP / "shop.py").read_text().splitlines())]) <= 26
    command = [sys.executable, "-m", "pytest", "-c", os.devnull, "-p", "no:cacheprovider", SHOP]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert " 1 passed" in done.stdout, done.stdout


MISTAKES = """
from dataclasses import dataclass

import msgspec
from models import Order

from dledger import Application, Message, PushConsumer, ReceivedMessage, SimpleConsumer


@dataclass
class Plain:
    id: int


class Struct(msgspec.Struct):
    id: int


def both(order: Order, message: ReceivedMessage) -> None: ...
def many(values: list[Struct]) -> None: ...
def number(value: int) -> None: ...


@Application().handler("t", group="g")
def handle(value: Plain) -> int:
    return value.id


def use(push: PushConsumer, simple: SimpleConsumer) -> None:
    print(Message("t", Plain(1)), Message("t", Struct(1)), len(Message("t", b"").body))
    push.run(handle)
    push.run_batches(many)
    simple.run(both)
    simple.run(lambda message: print(message))
    Message("t", "text")  # wrong
    Message("t", {"id": 1})  # wrong
    handle(Struct(1))  # wrong
    simple.run(number)  # wrong
    push.run_batches(handle)  # wrong
"""


@pytest.mark.slow
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_type_checkers_accept_the_shop_and_find_mistakes(tmp_path, checker):
    for name in ("shop.py", "models.py"):
        (tmp_path / name).write_text((SHOP / name).read_text())
    (tmp_path / "mistakes.py").write_text(MISTAKES)
    (tmp_path / "pyrightconfig.json").write_text(
        json.dumps({"strict": ["shop.py"], "extraPaths": [str(ROOT)]})
    )
    options = {
        "mypy": ["--strict", "--follow-imports=silent", "."],
        "pyright": ["--pythonpath", sys.executable],
    }
    done = subprocess.run(
        [sys.executable, "-m", checker, *options[checker]],
        cwd=tmp_path,
        env=os.environ | {"MYPYPATH": str(ROOT), "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    found = set(re.findall(r"(\w+)\.py:(\d+)(?::\d+ -|:) error", done.stdout))
    lines = enumerate(MISTAKES.splitlines(), 1)
    assert found == {("mistakes", str(at)) for at, it in lines if "# wrong" in it}, done.stdout
