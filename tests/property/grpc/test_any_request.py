"""Random gRPC requests: each gets a status, and the broker keeps running."""

import asyncio
import logging
import random

import pytest
from google.protobuf.descriptor import FieldDescriptor

from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code
from tests.support.grpc_clients import address_of, connected, grpc_group, message

pytestmark = pytest.mark.virtual_time

METHODS = sorted(
    name.removesuffix("Request")
    for name in pb.DESCRIPTOR.message_types_by_name
    if name.endswith("Request")
)
TEXTS = [
    "",
    " ",
    "t",
    "g",
    "a b",
    "%RETRY%g",
    "x" * 300,
    "ü",
    "\x01",
    "\x00",
    "1-1",
    "*",
    "a ||",
    "?",
]
TEXTS += ["djEgdCBicm9rZXItYSAxIHg=", "1 2 3 4 5 broker-a 0 0", "RMQ_SYS_TRANS_HALF_TOPIC"]
NUMBERS = [0, 1, 2, 3, 4, 7, -1, 10_000, 2**31 - 1, -(2**31)]
WIDE = [*NUMBERS, 2**63 - 1, -(2**63)]


def fill(chance, made):
    """Set a random subset of a message's fields to plausible values."""
    for field in made.DESCRIPTOR.fields:
        if chance.random() < 0.35:
            continue
        if field.is_repeated:
            items = getattr(made, field.name)
            for _ in range(chance.randrange(3)):
                if field.message_type is None:
                    items.append(value(chance, field))
                elif field.message_type.GetOptions().map_entry:
                    items[chance.choice(TEXTS)] = chance.choice(TEXTS)
                else:
                    fill(chance, items.add())
        elif field.message_type is not None:
            inner = getattr(made, field.name)
            inner.SetInParent()
            fill(chance, inner)
        else:
            setattr(made, field.name, value(chance, field))
    return made


def value(chance, field):
    match field.type:
        case FieldDescriptor.TYPE_STRING:
            return chance.choice(TEXTS)
        case FieldDescriptor.TYPE_BYTES:
            return chance.choice(TEXTS).encode()
        case FieldDescriptor.TYPE_BOOL:
            return chance.random() < 0.5
        case FieldDescriptor.TYPE_FLOAT:
            return 1.5
        case FieldDescriptor.TYPE_INT64:
            return chance.choice(WIDE)
    return chance.choice(NUMBERS)


@pytest.mark.parametrize("seed", range(3))
def test_any_request_gets_a_status_and_no_internal_error(tmp_path, caplog, seed):
    chance = random.Random(seed)

    async def ask(client, method):
        request = fill(chance, getattr(pb, f"{method}Request")())
        if request.DESCRIPTOR.fields_by_name.get("long_polling_timeout"):
            request.long_polling_timeout.CopyFrom(pb.Duration(nanos=1_000_000))
        fields = {field.name: data for field, data in request.ListFields()}
        answer = await client.answers(method, **fields)
        codes = {each.status.code for each in answer if each.HasField("status")}
        assert codes, f"seed {seed}: {method} {request}"
        assert codes <= {int(code) for code in Code}, f"seed {seed}: {method} {codes}"
        assert Code.INTERNAL_SERVER_ERROR not in codes, f"seed {seed}: {method} {request} {answer}"

    async def run():
        async with (
            grpc_group(tmp_path, 1) as (_, leader),
            connected(address_of(leader)) as client,
        ):
            await client.send(message("t"))
            for _ in range(25):
                for method in METHODS:
                    await ask(client, method)
                async with client.telemetry() as stream:
                    odd = pb.VerifyMessageResult(nonce=chance.choice(TEXTS))
                    stream.say(verify_message_result=odd)  # unsolicited
                    stream.say(settings=fill(chance, pb.Settings()))
                    assert (await stream.hear()).HasField("status")
            [entry] = await client.send(message("t", "2"))
            assert entry.status.code == Code.OK
            assert leader.failure is None

    with caplog.at_level(logging.ERROR):
        asyncio.run(run())
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
