"""Tests for clients inherited through `fork()`, as in pre-forking servers and process pools.

Each program runs in a subprocess, so that only the application is forked.
"""

import pytest

from dledger.testing import LocalCluster
from tests.support.programs import run_program, stored


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as running:
        yield running


@pytest.mark.parametrize("started", [False, True])
def test_forked_workers_can_send_with_an_inherited_producer(cluster, started):
    topic = f"workers-{started}"
    output = run_program(
        cluster,
        topic,
        f"""
producer = Producer("web", nameserver=nameserver)
if {started}:
    producer.start()
    producer.send(Message(topic, b"from the parent"), queue=0)

def work():
    producer.start()
    for _ in range(20):
        result = producer.send(Message(topic, b"from a worker"), queue=0)
        tell(result.message_id, result.queue_offset)

wait([fork(work) for _ in range(4)])
if {started}:
    producer.send(Message(topic, b"from the parent, again"), queue=0)
""",
    )
    assert len({message_id for message_id, _ in output}) == 80
    assert len({offset for _, offset in output}) == 80
    assert stored(cluster, topic) == 80 + 2 * started


def test_forking_while_other_threads_send_does_not_deadlock(cluster):
    """The child must not block on a lock that a parent thread held during the fork."""
    run_program(
        cluster,
        "busy",
        """
producer = Producer("web", nameserver=nameserver)
producer.start()
go_on = True

def send():
    while go_on:
        producer.send(Message(topic, b"from the parent"))

threads = [threading.Thread(target=send) for _ in range(2)]
for thread in threads:
    thread.start()
for _ in range(8):
    wait([fork(lambda: producer.send(Message(topic, b"from a child")))])
go_on = False
for thread in threads:
    thread.join()
producer.close()
""",
    )


def test_a_consumer_created_before_fork_is_a_separate_member_in_each_worker(cluster):
    output = run_program(
        cluster,
        "shared-out",
        """
consumer = PushConsumer("billing", **everything)
ready, has_share = os.pipe()
end, may_end = os.pipe()

def work():
    with consumer:
        while len(consumer.assignment) != 2:
            time.sleep(0.01)
        tell(*[queue.queue_id for queue in consumer.assignment])
        os.write(has_share, b".")
        os.read(end, 1)

workers = [fork(work) for _ in range(2)]
for _ in workers:
    os.read(ready, 1)
os.write(may_end, b"..")
wait(workers)
""",
    )
    assert sorted(queue for queues in output for queue in queues) == [0, 1, 2, 3]


def test_a_started_blocking_client_fails_fast_in_a_forked_child(cluster):
    output = run_program(
        cluster,
        "elsewhere",
        """
push, simple = PushConsumer("push", **everything), SimpleConsumer("simple", **everything)
pull, admin = PullConsumer("pull", nameserver=nameserver), Admin(nameserver=nameserver)
clients = [push, simple, pull, admin]
for client in clients:
    client.start()
queue = pull.queues(topic)[0]

def work():
    for use in (
        lambda: push.poll(30),
        lambda: next(iter(push)),
        lambda: push.run(print),
        lambda: simple.receive(),
        lambda: pull.pull(queue),
        lambda: admin.topics(),
        lambda: push.start(),
    ):
        try:
            use()
        except errors.ClientClosedError as error:
            tell(str(error))
    for client in clients:
        client.close()

wait([fork(work)])
assert topic in admin.topics()
push.poll(0)
""",
    )
    assert len(output) == 7
    for [text] in output:
        assert "create and start a new one after the fork" in text


def test_a_started_async_client_fails_fast_in_a_forked_child(cluster):
    output = run_program(
        cluster,
        "elsewhere-asyncio",
        """
async def attempt(use):
    try:
        await use()
    except errors.ClientClosedError as error:
        tell(str(error))

async def main():
    async with (
        AsyncProducer("web", nameserver=nameserver) as producer,
        AsyncPushConsumer("push", **everything) as push,
        AsyncSimpleConsumer("simple", **everything) as simple,
        AsyncPullConsumer("pull", nameserver=nameserver) as pull,
        AsyncAdmin(nameserver=nameserver) as admin,
    ):
        await producer.send(Message(topic, b"x"))
        pid = os.fork()
        if not pid:
            for use in (
                lambda: producer.send(Message(topic, b"x")),
                lambda: push.poll(30),
                lambda: simple.receive(),
                lambda: pull.queues("another topic"),
                lambda: admin.topics(),
            ):
                asyncio.run(attempt(use))
            os._exit(0)
        wait([pid])
        await producer.send(Message(topic, b"x"))

asyncio.run(main())
""",
    )
    assert len(output) == 5
    for [text] in output:
        assert "create and start a new one after the fork" in text


def test_a_child_closes_inherited_connections(cluster):
    """Otherwise the broker would consider a dead parent alive until the child exits."""
    [[before, after]] = run_program(
        cluster,
        "sockets",
        """
def connections():
    count = 0
    for name in os.listdir("/proc/self/fd"):
        try:
            with socket.socket(fileno=os.dup(int(name))) as found:
                count += found.family == socket.AF_INET
        except OSError:
            pass  # no socket
    return count

push = PushConsumer("push", **everything)
push.start()
push.wait_assigned()
inside = connections()
wait([fork(lambda: tell(inside, connections()))])
push.close()
""",
    )
    assert before >= 2  # to the nameserver and the broker
    assert after == 0


def test_a_child_exits_cleanly_after_the_parent_resolved_a_hostname(cluster):
    run_program(
        cluster,
        "by-name",
        """
producer = Producer("web", nameserver=nameserver.replace("127.0.0.1", "localhost"))
producer.start()
producer.send(Message(topic, b"x"))
wait([fork(lambda: None)])
""",
    )
