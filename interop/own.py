"""Test program that executes the runner's commands with the dledger client.

Usage: python -m interop.own NAMESERVER PREFIX told

`DLEDGER_TLS_CA` and related variables apply. `ASYNC=true` selects the asyncio client.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import sys
from collections.abc import Awaitable, Callable
from typing import Any, Final

import dledger
from dledger import ConsumeFrom, Message, MessageModel, MessageQueue, TransactionState
from dledger.errors import DLedgerError

IS_ASYNC: Final = os.environ.get("ASYNC") == "true"
BROKER: Final = "broker-a"
SOON_S: Final = 1.0
LATER_S: Final = 3600.0


class Own:
    """The dledger clients of one user, each started on first use."""

    def __init__(self, nameserver: str, prefix: str) -> None:
        self._topic = f"{prefix}-told"
        self._owners_group = f"{self._topic}-group"
        self._group = os.environ.get("GROUP", self._owners_group)
        self._user = {
            "nameserver": nameserver,
            "access_key": os.environ.get("ACCESS_KEY"),
            "secret_key": os.environ.get("SECRET_KEY"),
        }
        self._clients: dict[str, Any] = {}
        self._checked: list[str] = []

    async def do(self, line: str) -> object:
        """Execute a command line and return its result, which is empty if nothing arrived."""
        command, _, argument = line.partition(" ")
        known: dict[str, Callable[[str], Awaitable[object]]] = {
            "send": self._send, "ordered": self._send, "delayed": self._send,
            "batch": self._send, "oneway": self._send, "transaction": self._transaction,
            "traced": self._traced,
            "later": self._later, "recall": self._recall, "asked": self._asked,
            "receive": self._receive, "push": self._push, "broadcast": self._push,
            "pull": self._pull, "count": self._count, "position": self._position,
            "by-key": self._by_key, "by-id": self._by_id, "lag": self._lag,
        }  # fmt: skip
        self._command = command
        return await known[command](argument)

    async def _client(self, kind: str, *arguments: object, **more: object) -> Any:
        name = f"{kind} {more}"
        if name not in self._clients:
            made = getattr(dledger, f"Async{kind}" if IS_ASYNC else kind)(
                *arguments, **more, **self._user
            )
            await settled(made.start())
            self._clients[name] = made
        return self._clients[name]

    def _message(self) -> Message:
        return Message(self._topic, f"{self._command} by {self._user['access_key']}".encode())

    async def _send(self, _: str) -> object:
        producer = await self._client("Producer", f"{self._topic}-producers")
        message, command = self._message(), self._command
        if command == "batch":
            await settled(producer.send_batch([message]))
        elif command == "oneway":
            await settled(producer.send_oneway(message))
        else:
            await settled(
                producer.send(
                    message,
                    shard_key="one" if command == "ordered" else None,
                    delay=SOON_S if command == "delayed" else None,
                )
            )
        return "sent"

    async def _traced(self, _: str) -> object:
        config = dledger.ProducerConfig(trace=True)
        producer = await self._client("Producer", f"{self._topic}-traced", config=config)
        return (await settled(producer.send(self._message()))).message_id

    async def _later(self, _: str) -> object:
        producer = await self._client("Producer", f"{self._topic}-producers")
        return (await settled(producer.send(self._message(), delay=LATER_S))).recall_handle

    async def _recall(self, handle: str) -> object:
        producer = await self._client("Producer", f"{self._topic}-producers")
        await settled(producer.recall(handle))
        return "recalled"

    async def _transactions(self) -> Any:
        def check(message: Any) -> TransactionState:
            self._checked.append(message.body.decode())
            return TransactionState.UNKNOWN

        async def check_async(message: Any) -> TransactionState:
            return check(message)

        return await self._client(
            "TransactionProducer",
            f"{self._owners_group}-producer",
            checker=check_async if IS_ASYNC else check,
        )

    async def _transaction(self, _: str) -> object:
        producer = await self._transactions()
        half = await settled(producer.prepare(self._message()))
        await settled(producer.finish(half, TransactionState.COMMIT))
        return "committed"

    async def _asked(self, seconds: str) -> object:
        await self._transactions()
        self._checked.clear()
        for _ in range(int(float(seconds) * 10)):
            if self._checked:
                break
            await asyncio.sleep(0.1)
        return self._checked

    async def _receive(self, seconds: str) -> object:
        consumer = await self._client(
            "SimpleConsumer", self._group, subscriptions={self._topic: "*"}
        )
        return bodies(await settled(consumer.receive(wait_s=float(seconds))))

    async def _push(self, seconds: str) -> object:
        is_broadcast = self._command == "broadcast"
        consumer = await self._client(
            "PushConsumer",
            f"{self._group}-{self._command}",
            subscriptions={self._topic: "*"},
            consume_from=ConsumeFrom.EARLIEST,
            message_model=MessageModel.BROADCASTING if is_broadcast else MessageModel.CLUSTERING,
        )
        message = await settled(consumer.poll(float(seconds)))
        return bodies([message] if message else [])

    async def _pull(self, _: str) -> object:
        consumer = await self._client("PullConsumer", self._group, consume_from="earliest")
        found = []
        for queue in self._queues():
            consumer.seek(queue, 0)
            found += await settled(consumer.pull(queue, timeout_s=0.1))
        return bodies(found)

    async def _count(self, _: str) -> object:
        consumer = await self._client("PullConsumer", self._group, consume_from="earliest")
        queue = self._queues()[0]
        asked = (consumer.offset_min(queue), consumer.offset_max(queue))
        return [await settled(each) for each in (*asked, consumer.offset_at(queue, 0))]

    async def _position(self, _: str) -> object:
        admin, queue = await self._client("Admin"), self._queues()[0]
        await settled(admin.set_committed(self._owners_group, queue, 0))
        return [await settled(admin.committed(self._owners_group, queue))]

    async def _lag(self, _: str) -> object:
        admin = await self._client("Admin")
        return await settled(admin.consumer_progress(self._owners_group, self._topic))

    async def _by_key(self, key: str) -> object:
        admin = await self._client("Admin")
        return bodies(await settled(admin.messages_by_key(self._topic, key)))

    async def _by_id(self, message_id: str) -> object:
        admin = await self._client("Admin")
        return bodies([await settled(admin.message(message_id, self._topic))])

    def _queues(self) -> list[MessageQueue]:
        return [MessageQueue(self._topic, BROKER, number) for number in range(4)]


async def settled(answer: Any) -> Any:
    """Return the result of a blocking or asyncio call, awaiting it if necessary."""
    return await answer if inspect.isawaitable(answer) else answer


def bodies(messages: list[Any]) -> list[str]:
    """Return the decoded message bodies."""
    return [message.body.decode() for message in messages]


async def main(nameserver: str, prefix: str) -> None:
    """Execute commands from stdin until EOF, and report the outcome of each."""
    own = Own(nameserver, prefix)
    while line := (await asyncio.to_thread(sys.stdin.readline)).strip():
        try:
            saw = await own.do(line)
        except DLedgerError as error:
            print_event("refused", why=f"{type(error).__name__}: {error}")
        else:
            print_event(
                "done" if saw else "refused", why="" if saw else "nothing comes", saw=str(saw)
            )


def print_event(event: str, **more: str) -> None:
    """Print an event as one line of JSON."""
    print(json.dumps({"event": event, **more}), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2]))
    os._exit(0)  # exit without closing the clients
