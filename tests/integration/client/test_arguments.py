"""Arguments of the wrong type, and addresses that are not those of a nameserver."""

import asyncio
import dataclasses
import datetime
import decimal
import inspect
import math
import typing
from pathlib import Path
from unittest import mock

import pytest

import dledger
from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    Message,
    Producer,
    ProducerConfig,
    PushConsumerConfig,
    ReceivedMessage,
    TlsConfig,
    TransactionProducer,
)
from dledger.client.results import SendResult
from dledger.errors import ArgumentTypeError, ConfigError, DLedgerError, LocalProtocolError
from dledger.outbox.new_rows import prepare_row
from dledger.testing import LocalCluster
from tests.support.waiting import until

KINDS = {
    "Admin": {},
    "LiteConsumer": {"group": "g", "topic": "t"},
    "Producer": {},
    "PullConsumer": {"group": "g"},
    "PushConsumer": {"group": "g", "subscriptions": {"t": "*"}},
    "SimpleConsumer": {"group": "g", "subscriptions": {"t": "*"}},
    "TransactionProducer": {"group": "g", "checker": print},
}
CLIENTS = [*KINDS, *(f"Async{kind}" for kind in KINDS)]
# Anything is a reason. The others have no class to compare with.
UNCHECKED = {"reason", "clock", "handler", "local", "checker", "on_takeover", "report", "state"}
MESSAGE = Message("t", b"")
VALID = {
    Message: MESSAGE,
    ReceivedMessage: ReceivedMessage(topic="t", body=b""),
    dledger.MessageQueue: dledger.MessageQueue("t", "broker-a", 0),
    str: "t",
    int: 1,
    float: 1,
}


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as running:
        running.create_topic("t")
        running.create_topic("l", lite=True)
        yield running


def names(function):
    parameters = inspect.signature(function).parameters.values()
    kinds = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return [each.name for each in parameters if each.kind in kinds and each.name not in UNCHECKED]


@pytest.mark.parametrize("kind", CLIENTS)
def test_each_argument_of_a_constructor_is_checked(kind):
    make, valid = getattr(dledger, kind), KINDS[kind.removeprefix("Async")]
    for name in names(make):
        with pytest.raises(ArgumentTypeError, match=f"^invalid {name}: pass .*, not object$"):
            make(**{"nameserver": "127.0.0.1:1", **valid, name: object()})


@pytest.mark.parametrize("kind", [name for name in dledger.__all__ if name.endswith("Config")])
def test_each_setting_is_checked(kind):
    make = getattr(dledger, kind)
    for field in dataclasses.fields(make) if dataclasses.is_dataclass(make) else ():
        with pytest.raises(ConfigError, match=field.name):
            make(**{field.name: object()})


def test_each_argument_of_the_test_cluster_is_checked():
    for name in names(LocalCluster):
        with pytest.raises(ArgumentTypeError, match=name):
            LocalCluster(**{name: object()})


def required_arguments(method):
    """Return arguments that pass the checks of types."""
    hints = typing.get_type_hints(method)
    others = {
        "messages": [],
        "outputs": [],
        "local": print,
        "handler": print,
        "body": b"",
        "options": {},
        "changes": {},
        "queues": {},
        "addresses": {},
        "active": [],
        "rules": [],
        "config": dledger.TopicConfig(name="t"),
        "half": mock.Mock(spec=SendResult),
    }
    found = {}
    for name, each in inspect.signature(method).parameters.items():
        if each.default is each.empty and each.kind is not each.VAR_KEYWORD:
            options = typing.get_args(hints[name]) or [hints[name]]
            values = (VALID[kind] for kind in options if kind in VALID)
            found[name] = others[name] if name in others else next(values, "t")
    return found


@pytest.mark.parametrize("kind", CLIENTS)
async def test_each_argument_of_a_method_is_checked(cluster, kind):
    arguments = {**KINDS[kind.removeprefix("Async")], "nameserver": cluster.nameserver}
    client = getattr(dledger, kind)(**arguments | ({"topic": "l"} if "Lite" in kind else {}))

    async def call(method, **arguments):
        if inspect.iscoroutinefunction(method):
            return await method(**arguments)
        result = method(**arguments)
        return result.result() if method.__name__ == "submit" else result

    await call(client.start)
    parts = ("catalog", "jobs", "retention", "sites", "teams", "users") if "Admin" in kind else ()
    unnamed = []
    for owner in (client, *(getattr(client, part)() for part in parts)):
        for title, method in inspect.getmembers(owner, inspect.ismethod):
            # The other arguments of `ack_and_send` are checked once the input is known.
            for name in (
                ()
                if title.startswith(("_", "send_half"))
                else names(method)[: 1 if title == "ack_and_send" else None]
            ):
                try:
                    await call(method, **{**required_arguments(method), name: object()})
                    error = None
                except Exception as raised:
                    error = raised
                if not isinstance(error, DLedgerError) or name.split("_")[0] not in str(error):
                    unnamed.append((title, name, error))
    await call(client.close)
    assert unnamed == []


FIELDS = [("topic", ["t"]), ("tags", ["a"]), ("keys", 1.5), ("properties", "a=b"), ("flag", 1.0)]


@pytest.mark.parametrize(("field", "value"), FIELDS)
def test_each_way_to_send_names_a_wrong_field(cluster, field, value):
    message = Message(**{"topic": "t", "body": b"", field: value})
    with TransactionProducer("g", checker=print, nameserver=cluster.nameserver) as transactions:
        producer = transactions.producer
        for send in (
            producer.send,
            producer.send_oneway,
            producer.request,
            transactions.prepare,
            prepare_row,
            lambda each: producer.send(each, delay=1),
            lambda each: producer.send(each, priority=1),
            lambda each: producer.submit(each).result(),
            lambda each: producer.send_batch([each]),
        ):
            with pytest.raises(ArgumentTypeError, match=f"invalid {field}"):
                send(message)


@pytest.mark.parametrize("name", ["outputs", "delay", "shard_key", "seconds"])
async def test_a_call_with_a_wrong_type_still_prevents_the_acknowledgement(cluster, name):
    at, deliveries = {"nameserver": cluster.nameserver}, []
    async with AsyncProducer(**at) as producer:
        await producer.send(Message(name, b""))
    config = dledger.SimpleConsumerConfig(lease_s=1, redelivery_min_s=0.01)

    async def handle(message):
        try:
            if name == "seconds":
                await consumer.change_invisible_duration(message, "5")
            else:
                await consumer.ack_and_send(message, **{"outputs": MESSAGE, name: object()})
        except ArgumentTypeError as error:
            deliveries.append(error.field)
        if len(deliveries) == 2:
            consumer.stop()

    async with AsyncSimpleConsumer(
        name, subscriptions={name: "*"}, config=config, **at
    ) as consumer:
        await asyncio.wait_for(consumer.run(handle), 60)
    assert deliveries == [name, name]


def test_errors_name_the_remedy_and_hide_the_value():
    at = {"nameserver": "127.0.0.1:1"}
    for text, mistake in {
        "config: pass ProducerConfig | None, not dict": lambda: Producer(config={"a": 3}, **at),
        "secret_key: pass str | None, not bytes": lambda: Producer(secret_key=b"secret", **at),
        "hooks: pass Sequence[Callable], not function": lambda: Producer(hooks=names, **at),
        "delay: pass float | timedelta, not str": lambda: MESSAGE.with_delay("60"),
        "trace: pass bool, not str": lambda: ProducerConfig(trace="false"),
        "nameserver: pass str | Sequence[str] | None, not tuple of int and str": lambda: Producer(
            nameserver=("localhost", 9876)
        ),
    }.items():
        with pytest.raises(ArgumentTypeError) as caught:
            mistake()
        assert str(caught.value) == f"invalid {text}"


def test_values_of_related_types_are_accepted():
    config = ProducerConfig(
        in_flight_max=1e4,
        in_flight_bytes_max=0.1 * 2**30,
        waiting_max=math.inf,
        send_timeout_s=decimal.Decimal(3),
        trace="True",
        retry_unknown=0,
    )
    assert repr((config.in_flight_max, config.send_timeout_s)) == "(10000, 3.0)"
    assert PushConsumerConfig(offset_directory=None).offset_directory == ""
    assert PushConsumerConfig(offset_directory=Path("a")).offset_directory == Path("a")
    assert TlsConfig(ca=Path("a")).verify
    Producer(nameserver={"127.0.0.1:1"}, hooks=iter(()))
    assert MESSAGE.with_ttl(datetime.timedelta(seconds=1)) == MESSAGE.with_ttl(1)


def test_an_unusable_local_transaction_stores_nothing(caplog):
    with pytest.raises(LocalProtocolError, match="the checker cannot be called"):
        TransactionProducer("g", checker="check", nameserver="127.0.0.1:1")
    TransactionProducer("g", checker=None, nameserver="127.0.0.1:1").close()
    assert "no transaction checker" in caplog.text
    with (
        TransactionProducer("g", checker=print, nameserver="127.0.0.1:1") as producer,
        pytest.raises(LocalProtocolError, match="the local transaction would never run"),
    ):
        producer.send(MESSAGE, asyncio.sleep)


@pytest.mark.parametrize("port", ["remoting", "grpc"])
async def test_a_port_of_a_broker_is_not_taken_for_a_nameserver(cluster, caplog, port):
    address = cluster.grpc if port == "grpc" else cluster.address(cluster.leader())
    async with AsyncPushConsumer("g", subscriptions={"t": "*"}, nameserver=address):
        await until(lambda: "has a nameserver's port" in caplog.text)
    async with AsyncAdmin(nameserver=address) as admin:
        with pytest.raises(DLedgerError, match="has a nameserver's port"):
            await admin.topics()
    config = ProducerConfig(send_timeout_s=0.2)
    async with AsyncProducer(nameserver=address, config=config) as producer:
        with pytest.raises(DLedgerError, match="has a nameserver's port"):
            await producer.send(MESSAGE)
    async with AsyncProducer(nameserver=[address, cluster.nameserver]) as producer:
        await producer.send(MESSAGE)


def test_a_url_is_not_taken_for_a_nameserver():
    with pytest.raises(ConfigError, match="must be host:port, not a URL"):
        Producer(nameserver="dledger://localhost:9876")
