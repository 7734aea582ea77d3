"""Synchronous clients in processes that gevent or eventlet has patched."""

import pytest

from dledger.testing import LocalCluster
from tests.support.programs import run_alone, run_program, stored

PATCHES = {
    "gevent": "from gevent import monkey\nmonkey.patch_all()\n",
    "eventlet": "import warnings\nwarnings.simplefilter('ignore')\n"
    "import eventlet\neventlet.monkey_patch()\n",
}


@pytest.fixture(scope="module")
def cluster():
    checks = {"immunity_s": 0.2, "check_interval_s": 0.2, "check_max": 1000}
    with LocalCluster(replicas=1, settings={"transactions": checks}) as running:
        yield running


@pytest.fixture(params=PATCHES)
def library(request):
    return request.param


def test_others_go_on_while_clients_wait(cluster, library):
    program = """
beats = 0

def beat():
    global beats
    while True:
        beats += 1
        time.sleep(0.005)

threading.Thread(target=beat, daemon=True).start()
with Producer("web", nameserver=nameserver) as producer:
    calls = []
    for n in range(20):
        producer.submit(Message(topic, b"%d" % n)).add_done_callback(calls.append)
    jobs = [threading.Thread(target=producer.send, args=[Message(topic, b"x")]) for _ in range(20)]
    for job in jobs:
        job.start()
    for job in jobs:
        job.join()
    producer.wait_idle()
tell(len(calls))
bodies = []
with PushConsumer(topic + "-push", consume_from="earliest", **everything) as consumer:

    def handle(message):
        bodies.append(message.body)
        if len(bodies) == 40:
            consumer.stop()

    consumer.run(handle, concurrency=3)
before = beats
with SimpleConsumer(topic + "-simple", **everything) as consumer:
    tell(len(bodies), len(consumer.receive()) > 0)
    consumer.unsubscribe(topic)
    consumer.receive(wait_s=1)
tell(beats - before > 20)
"""
    told = run_program(cluster, f"wait-{library}", program, first=PATCHES[library])
    assert told == [[20], [40, True], [True]]


def test_nobody_sees_the_loop_of_a_client(cluster, library):
    """Django refuses queries where a loop runs. Log lines that wait switch within a task."""
    program = """
import logging

class Slow(logging.Handler):
    def emit(self, record):
        time.sleep(0.01)

logging.basicConfig(level="DEBUG", handlers=[Slow()])
seen, by_name = set(), nameserver.replace("127.0.0.1", "localhost")

def look():
    while True:
        seen.add(asyncio._get_running_loop())
        time.sleep(0.001)

def send():
    with Producer("web", nameserver=by_name) as producer:
        for _ in range(10):
            producer.send(Message(topic, b"x"))

threading.Thread(target=look, daemon=True).start()
jobs = [threading.Thread(target=send) for _ in range(3)]
for job in jobs:
    job.start()
for job in jobs:
    job.join()
with Producer("web", nameserver=nameserver):
    tell(seen == {None}, asyncio.run(asyncio.sleep(0.01, "a loop of its own")))
"""
    told = run_program(cluster, f"loops-{library}", program, first=PATCHES[library])
    assert told == [[True, "a loop of its own"]]
    assert stored(cluster, f"loops-{library}") == 30


def test_names_are_looked_up_again_and_again_and_leave_nothing_open(library):
    program = """
from dledger.daemon_thread import in_thread
from dledger.client.sync.background import BackgroundLoop
from dledger.lookup import Lookups

async def work():
    await in_thread(lambda: time.sleep(0.001), "waits")
    return "127.0.0.1" in await Lookups().find("localhost")

loop = BackgroundLoop("test")
loop.start()
loop.run(work())
before = len(os.listdir("/proc/self/fd"))
tell(all(loop.run(work()) for _ in range(50)), len(os.listdir("/proc/self/fd")) - before < 25)
loop.stop()
"""
    assert run_alone(program, first=PATCHES[library]) == [[True, True]]


def test_a_checker_that_waits_decides_transactions(cluster, library):
    program = """
def checker(message):
    time.sleep(0.01)  # asks its database
    return TransactionState.COMMIT

with TransactionProducer(topic, checker=checker, nameserver=nameserver) as producer:
    for _ in range(3):
        producer.send(Message(topic, b"x"), lambda *_: TransactionState.UNKNOWN)
    with PushConsumer(topic, consume_from="earliest", **everything) as consumer:
        tell([message.body.decode() for _, message in zip(range(3), consumer)])
"""
    told = run_program(cluster, f"checks-{library}", program, first=PATCHES[library])
    assert told == [[["x"] * 3]]


def test_a_child_leaves_the_parents_connections_alone(cluster, library):
    program = """
def send():
    for _ in range(100):
        producer.send(Message(topic, b"x"))

with Producer("web", nameserver=nameserver) as producer:
    send()
    child = fork(send)
    send()
    wait([child])
    send()
"""
    run_program(cluster, f"fork-{library}", program, first=PATCHES[library])
    assert stored(cluster, f"fork-{library}") == 400


def test_sigterm_ends_an_application(cluster, library):
    program = """
app = Application()
with Producer("web", nameserver=nameserver) as producer:
    producer.send(Message(topic, b"x"))

def handle(message):
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(0.1)
    tell("handled")

app.consume(PushConsumer(topic, consume_from="earliest", **everything), handle)
app.run()
tell("ended")
"""
    told = run_program(cluster, f"sigterm-{library}", program, first=PATCHES[library])
    assert told == [["handled"], ["ended"]]


def test_ctrl_c_within_a_green_loop_reaches_the_program_and_costs_no_message(cluster):
    program = """
try:
    with Producer("web", nameserver=nameserver) as producer:
        for _ in range(300):
            producer.submit(Message(topic, b"x"))
        producer._loop.call_soon(signal.raise_signal, signal.SIGINT)
        time.sleep(100)
except KeyboardInterrupt:
    tell("interrupted")
"""
    told = run_program(cluster, "interrupted", program, first=PATCHES["eventlet"])
    assert (told, stored(cluster, "interrupted")) == ([["interrupted"]], 300)


def test_tls(cluster, library):
    program = """
with Producer("web", nameserver=nameserver, tls=TlsConfig(verify=False)) as producer:
    producer.send(Message(topic, os.urandom(1_000_000)))
"""
    run_program(cluster, f"tls-{library}", program, first=PATCHES[library])
    assert stored(cluster, f"tls-{library}") == 1


@pytest.mark.parametrize("hub", ["epolls", "asyncio"])
def test_a_cluster_for_tests_runs_among_eventlets_threads(monkeypatch, hub):
    monkeypatch.setenv("EVENTLET_HUB", hub)
    program = """
with LocalCluster(replicas=1) as cluster, Producer("web", nameserver=cluster.nameserver) as web:
    tell(web.send(Message("t", b"x")).queue_offset)
"""
    assert run_alone(program, first=PATCHES["eventlet"]) == [[0]]
