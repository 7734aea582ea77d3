"""Tests for blocking clients used from callbacks, finalizers, signal handlers and at exit."""

import pytest

from dledger.testing import LocalCluster
from tests.support.programs import run_program, stored


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as running:
        yield running


def test_a_callback_may_send_and_wait_and_close(cluster):
    output = run_program(
        cluster,
        "callbacks",
        """
producer = Producer("web", nameserver=nameserver)
producer.start()
calls = []

def again(done):
    calls.append(producer.send(Message(topic, b"after " + done.result().message_id.encode())))

for _ in range(20):
    producer.submit(Message(topic, b"first")).add_done_callback(again)
producer.wait_idle()
tell(len(calls))  # a program may rely on that, as on `close`

ended = threading.Event()
producer.submit(Message(topic, b"last")).add_done_callback(
    lambda done: (producer.close(), ended.set())
)
tell(ended.wait(60))
""",
    )
    assert output == [[20], [True]]
    assert stored(cluster, "callbacks") == 41


def test_close_waits_for_done_callbacks(cluster):
    [[calls]] = run_program(
        cluster,
        "called",
        """
calls = []
with Producer("web", nameserver=nameserver) as producer:
    for _ in range(100):
        producer.submit(Message(topic, b"x")).add_done_callback(calls.append)
tell(len(calls))
""",
    )
    assert calls == 100


def test_a_blocking_call_on_the_client_thread_is_rejected(cluster):
    """For example, a logging handler that sends a message would deadlock."""
    [[error]] = run_program(
        cluster,
        "own-thread",
        """
import logging

class Handler(logging.Handler):
    def emit(self, record):
        try:
            producer.send(Message(topic, b"x"))
        except errors.LocalProtocolError as error:
            tell(str(error))

producer = Producer("web", nameserver=nameserver)
producer.start()
logging.getLogger("dledger.remoting").addHandler(Handler())
logging.getLogger("dledger.remoting").setLevel(logging.INFO)
producer._loop.call_soon(logging.getLogger("dledger.remoting").info, "hello")
producer.send(Message(topic, b"x"))
""",
    )
    assert "own event loop's thread" in error


@pytest.mark.parametrize("cycle", [False, True])
def test_closing_a_client_in_a_finalizer_does_not_block_exit(cluster, cycle):
    run_program(
        cluster,
        f"finalizer-{cycle}",
        f"""
class Service:
    def __init__(self):
        self.clients = [
            Producer("web", nameserver=nameserver),
            PushConsumer("push", **everything),
            SimpleConsumer("simple", **everything),
        ]
        for client in self.clients:
            client.start()
        if {cycle}:
            self.me = self  # freed late, and by whatever thread collects garbage

    def __del__(self):
        for client in self.clients:
            client.close()

service = Service()
service.clients[0].send(Message(topic, b"x"))
""",
    )


def test_a_finalizer_may_run_on_the_clients_own_thread(cluster):
    output = run_program(
        cluster,
        "collected",
        """
producer = Producer("web", nameserver=nameserver)
producer.start()
thread = producer._loop._thread
producer._loop.call_soon(producer.close)
thread.join(60)
tell(thread.is_alive())
producer.close()
""",
    )
    assert output == [[False]]


def test_in_flight_messages_are_flushed_at_interpreter_exit(cluster):
    run_program(
        cluster,
        "unclosed",
        """
producer = Producer("web", nameserver=nameserver)
producer.start()
for _ in range(2000):
    producer.submit(Message(topic, b"x"))
""",
    )
    assert stored(cluster, "unclosed") == 2000


def test_no_event_loop_outlives_the_interpreter(cluster):
    """A uvloop timer that fires after finalization is a segmentation fault."""
    output = run_program(
        cluster,
        "finalized",
        """
clients = [
    Producer("web", nameserver=nameserver),
    PushConsumer("last-push", **everything),
    SimpleConsumer("last-simple", **everything),
]
for client in clients:
    client.start()
clients[0].send(Message(topic, b"x"))
threads = [client._loop._thread for client in clients]
""",
        # Registered before dledger's handlers, so it runs after them.
        first="import atexit\natexit.register(lambda: tell(*[t.is_alive() for t in threads]))\n",
    )
    assert output == [[False, False, False]]


def test_two_threads_and_a_signal_may_close_at_the_same_time(cluster):
    run_program(
        cluster,
        "together",
        """
import signal

for _ in range(20):
    producer = Producer("web", nameserver=nameserver)
    producer.start()
    producer.submit(Message(topic, b"x"))
    signal.signal(signal.SIGALRM, lambda *_: producer.close())
    signal.setitimer(signal.ITIMER_REAL, 0.001)
    thread = threading.Thread(target=producer.close)
    thread.start()
    producer.close()
    thread.join()
    signal.setitimer(signal.ITIMER_REAL, 0)
""",
    )
    assert stored(cluster, "together") == 20


def test_the_ctrl_c_traceback_hides_client_internals(cluster):
    [[places]] = run_program(
        cluster,
        "ctrl-c",
        """
import signal

with SimpleConsumer("simple", **everything) as consumer:
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.5)
        consumer.receive()
    except KeyboardInterrupt:
        tell(traceback.format_exc().count("File "))
""",
    )
    assert places <= 3  # one program frame and two client frames


def test_a_client_works_in_a_thread_that_outlives_the_main_thread(cluster):
    output = run_program(
        cluster,
        "late-thread",
        """
from dledger.runtime.daemon_thread import in_thread

def work():
    threading.main_thread().join()
    with Producer("shop", nameserver=nameserver) as producer:
        tell(producer.send(Message(topic, b"x")).queue_offset)
    tell(asyncio.run(in_thread(lambda: "checked", "checker")))  # as a transaction's checker is run

threading.Thread(target=work).start()
""",
    )
    assert output == [[0], ["checked"]]


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_a_child_of_multiprocessing_sends_its_pending_messages(cluster, method, tmp_path):
    tmp_path.joinpath("child.py").write_text(
        """
from dledger import Message, Producer

producer = None

def work(nameserver, topic):
    own = producer or Producer("child", nameserver=nameserver)
    if own is not producer:
        own.start()
    for _ in range(50):
        own.submit(Message(topic, b"x"))
"""
    )
    run_program(
        cluster,
        f"child-{method}",
        f"""
import multiprocessing
sys.path.insert(0, {str(tmp_path)!r})
import child

with Producer("parent", nameserver=nameserver) as child.producer:  # only a fork inherits it
    context = multiprocessing.get_context({method!r})
    process = context.Process(target=child.work, args=(nameserver, topic))
    process.start()
    process.join()
""",
        first="import warnings; warnings.simplefilter('ignore', DeprecationWarning)",
    )
    assert stored(cluster, f"child-{method}") == 50
