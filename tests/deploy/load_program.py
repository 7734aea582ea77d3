"""The client side of `Load`. It needs only dledger, of this or the previous release.

`send TOPIC RUN` sends numbered messages until its input ends, and `read TOPIC RUN` reads them.
Both print a line for each message: the number, then `ok` or what went wrong.
"""

import hashlib
import itertools
import select
import sys

from dledger import DLedgerError, Message, Producer, ProducerConfig, PullConsumer

PAUSE_S = 0.05


def body(run: str, number: int) -> bytes:
    head = f"{run} {number} ".encode()
    return head + hashlib.shake_128(head).hexdigest(100).encode()


def send(topic: str, run: str) -> None:
    with Producer("load", config=ProducerConfig(send_timeout_s=30)) as producer:
        for number in itertools.count():
            if select.select([sys.stdin], [], [], PAUSE_S)[0]:
                return
            try:
                producer.send(Message(topic, body(run, number)))
            except DLedgerError as error:
                print(number, repr(error), flush=True)
            else:
                print(number, "ok", flush=True)


def read(topic: str, run: str) -> None:
    with PullConsumer("load") as consumer:
        for queue in consumer.queues(topic):
            position, end = consumer.offset_min(queue), consumer.offset_max(queue)
            consumer.seek(queue, position)
            while position < end:
                messages = consumer.pull(queue, count_max=1000, timeout_s=30)
                assert messages, f"{queue} ends at {position} instead of {end}"
                position = messages[-1].queue_offset + 1
                for message in messages:
                    if message.body.startswith(run.encode()):
                        number = int(message.body.split()[1])
                        print(number, "ok" if message.body == body(run, number) else "altered")


if __name__ == "__main__":
    {"send": send, "read": read}[sys.argv[1]](*sys.argv[2:])
