"""Tests for the blocking clients in processes patched by gevent or eventlet."""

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


def test_other_green_threads_run_while_a_client_blocks(cluster, library):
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
    output = run_program(cluster, f"wait-{library}", program, first=PATCHES[library])
    assert output == [[20], [40, True], [True]]


def test_the_client_event_loop_is_invisible_to_other_green_threads(cluster, library):
    """Django rejects queries under a running loop. Slow logging forces mid-task switches."""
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
    output = run_program(cluster, f"loops-{library}", program, first=PATCHES[library])
    assert output == [[True, "a loop of its own"]]
    assert stored(cluster, f"loops-{library}") == 30


def test_locks_shared_with_client_threads_lose_no_wakeups(cluster, library):
    """Each thread contends with the client for the logging locks hundreds of times."""
    program = """
import contextlib, logging

logging.basicConfig(level="INFO", filename=os.devnull)
say = logging.getLogger("shop").info

@contextlib.contextmanager
def hook(sending):
    for _ in range(10):
        say("on the loop")
    yield

def work():
    for _ in range(500):
        future = producer.submit(Message(topic, b"x"))
        future.add_done_callback(lambda _: [say("called back") for _ in range(10)])
        for _ in range(20):
            say("at work")
        time.sleep(0.0001)

with Producer("web", nameserver=nameserver, hooks=[hook]) as producer:
    jobs = [threading.Thread(target=work, daemon=True) for _ in range(3)]
    for job in jobs:
        job.start()
    deadline = time.monotonic() + 180  # for a hang; a busy machine needs a minute for the work
    for job in jobs:
        job.join(max(0, deadline - time.monotonic()))
    if any(job.is_alive() for job in jobs):
        os._exit(1)
"""
    run_program(cluster, f"locks-{library}", program, first=PATCHES[library])
    assert stored(cluster, f"locks-{library}") == 1500


def test_a_client_works_across_the_gevent_hub_and_its_native_threads(cluster):
    program = """
import gevent

pool, called = gevent.get_hub().threadpool, []
by_name = nameserver.replace("127.0.0.1", "localhost")
for start, use in [(pool.apply, gevent.spawn), (lambda start: start(), pool.spawn)]:
    producer = Producer("web", nameserver=by_name)
    start(producer.start)
    use(producer.send, Message(topic, b"x")).get()
    use(lambda: producer.submit(Message(topic, b"x")).add_done_callback(called.append)).get()
    use(producer.close).get()
tell(len(called))
"""
    assert run_program(cluster, "pools", program, first=PATCHES["gevent"]) == [[2]]
    assert stored(cluster, "pools") == 4


def test_a_gevent_signal_handler_is_preserved(cluster):
    program = """
import gevent

heard = threading.Event()
gevent.signal_handler(signal.SIGINT, heard.set)
with Producer("web", nameserver=nameserver) as producer:
    producer.send(Message(topic, b"x"))
    signal.raise_signal(signal.SIGINT)
    tell(heard.wait(60))
"""
    assert run_program(cluster, "handler", program, first=PATCHES["gevent"]) == [[True]]


def test_file_descriptors_above_the_select_limit_work(cluster, library):
    program = """
import resource

resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
while os.dup(1) < 1024:
    pass
with Producer("web", nameserver=nameserver) as producer:
    producer.send(Message(topic, b"x"))
"""
    run_program(cluster, f"many-{library}", program, first=PATCHES[library])
    assert stored(cluster, f"many-{library}") == 1


def test_repeated_dns_lookups_do_not_leak_file_descriptors(library):
    program = """
from dledger.runtime.daemon_thread import in_thread
from dledger.client.sync.background_loop import BackgroundLoop
from dledger.net.dns import Resolver

async def work():
    await in_thread(lambda: time.sleep(0.001), "waits")
    return "127.0.0.1" in await Resolver().find("localhost")

loop = BackgroundLoop("test")
loop.start()
loop.run(work())
before = len(os.listdir("/proc/self/fd"))
tell(all(loop.run(work()) for _ in range(50)), len(os.listdir("/proc/self/fd")) - before < 25)
loop.stop()
"""
    assert run_alone(program, first=PATCHES[library]) == [[True, True]]


def test_a_blocking_transaction_checker_resolves_transactions(cluster, library):
    program = """
def checker(message):
    time.sleep(0.01)  # asks its database
    return TransactionState.COMMIT

with TransactionProducer(topic, checker=checker, nameserver=nameserver) as producer:
    for _ in range(3):
        producer.send(Message(topic, b"x"), lambda *_: TransactionState.UNKNOWN)
    with PushConsumer(topic, consume_from="earliest", **everything) as consumer:
        tell([message.body.decode() for _, message in zip(range(3), consumer)])
        consumer.commit()
"""
    output = run_program(cluster, f"checks-{library}", program, first=PATCHES[library])
    assert output == [[["x"] * 3]]


def test_a_child_does_not_disturb_the_parents_connections(cluster, library):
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


def test_a_producer_works_in_a_child_patched_after_the_fork(cluster, library):
    """As under `gunicorn --preload`, locks created before patching block all green threads."""
    program = f"""
import warnings

def serve():
    warnings.simplefilter("ignore")
    exec({PATCHES[library]!r})
    jobs = [threading.Thread(target=producer.send, args=[Message(topic, b"x")]) for _ in range(9)]
    for job in jobs:
        job.start()
    for job in jobs:
        job.join()
    producer.close()

with Producer("web", nameserver=nameserver.replace("127.0.0.1", "localhost")) as producer:
    producer.send(Message(topic, b"x"))
    time.sleep(1.1)  # the name has to be looked up again
    warnings.simplefilter("ignore", DeprecationWarning)  # of a fork among threads
    wait([fork(lambda: (signal.alarm(60), serve()))])
"""
    run_program(cluster, f"late-{library}", program)
    assert stored(cluster, f"late-{library}") == 10


def test_the_celery_transport_works_if_imported_before_patching(cluster, library):
    program = """
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.celery.options import Cluster

signal.alarm(60)
links, named = [], Cluster((nameserver,), None, None, None)
take = CLUSTER_CLIENTS.take
jobs = [threading.Thread(target=lambda: links.append(take(named))) for _ in range(5)]
for job in jobs:
    job.start()
for job in jobs:
    job.join()
tell(len(links), len(set(links)))
"""
    early = "import warnings, dledger.celery.cluster_client\nwarnings.simplefilter('ignore')\n"
    output = run_program(cluster, f"early-{library}", program, first=early + PATCHES[library])
    assert output == [[5, 1]]


def test_sigterm_stops_an_application(cluster, library):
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
    output = run_program(cluster, f"sigterm-{library}", program, first=PATCHES[library])
    assert output == [["handled"], ["ended"]]


def test_ctrl_c_in_a_green_loop_propagates_and_loses_no_message(cluster, library):
    program = """
if "gevent" in sys.modules:  # which would print it as well
    sys.modules["gevent"].get_hub().NOT_ERROR += (KeyboardInterrupt,)
try:
    with Producer("web", nameserver=nameserver) as producer:
        for _ in range(300):
            producer.submit(Message(topic, b"x"))
        producer._loop.call_soon(signal.raise_signal, signal.SIGINT)
        time.sleep(100)
except KeyboardInterrupt:
    tell("interrupted")
"""
    output = run_program(cluster, f"interrupted-{library}", program, first=PATCHES[library])
    assert (output, stored(cluster, f"interrupted-{library}")) == ([["interrupted"]], 300)


def test_tls_works_with_green_threads(cluster, library):
    program = """
with Producer("web", nameserver=nameserver, tls=TlsConfig(verify=False)) as producer:
    producer.send(Message(topic, os.urandom(1_000_000)))
"""
    run_program(cluster, f"tls-{library}", program, first=PATCHES[library])
    assert stored(cluster, f"tls-{library}") == 1


@pytest.mark.parametrize(
    ("library", "hub"), [("eventlet", "epolls"), ("eventlet", "asyncio"), ("gevent", "")]
)
def test_local_cluster_works_with_green_threads(monkeypatch, library, hub):
    monkeypatch.setenv("EVENTLET_HUB", hub)
    program = """
with LocalCluster(replicas=1) as cluster, Producer("web", nameserver=cluster.nameserver) as web:
    tell(web.send(Message("t", b"x")).queue_offset)
"""
    assert run_alone(program, first=PATCHES[library]) == [[0]]
