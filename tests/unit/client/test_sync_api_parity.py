"""Tests that each blocking client has the same API as its async counterpart."""

import asyncio
import contextlib
import inspect
import itertools

import pytest

import dledger
from dledger.errors import (
    BrokerResponseError,
    LocalProtocolError,
    NotFoundError,
    TooLateToRecallError,
)

SUBSCRIBED = {"subscriptions": {"t": "*"}}
KINDS = {
    "Admin": {},
    "LiteConsumer": {"group": "g", "topic": "t"},
    "Producer": {"group": "g"},
    "PullConsumer": {"group": "g"},
    "PushConsumer": {"group": "g", **SUBSCRIBED},
    "SimpleConsumer": {"group": "g", **SUBSCRIBED},
    "TransactionProducer": {"group": "g", "checker": print},
}
# Internal names, and names that make sense only on an event loop.
ASYNC_ONLY = {
    *("failures", "handlers_outside", "hooked", "inspector", "reader", "send_half"),
    *("flush", "session", "topology", "wait_room"),
    *("deliveries", "interventions", "migration", "nameservers", "waiting"),
}
SYNC_ONLY = {"interpreter_ends", "forked", "order", "set_order", "submit"}
FOR_TESTS = {"clock", "unique_keys"}
OLDER_NAMES = {"threads"}


def make(name):
    return getattr(dledger, name)(nameserver="127.0.0.1:1", **KINDS[name.removeprefix("Async")])


def public(client):
    return {name for name in dir(client) if not name.startswith("_")}


@pytest.mark.parametrize("kind", KINDS)
def test_blocking_and_async_clients_have_the_same_public_names(kind):
    theirs, ours = public(make(f"Async{kind}")), public(make(kind))
    assert theirs - ours <= ASYNC_ONLY
    assert ours - theirs <= SYNC_ONLY


@pytest.mark.parametrize("kind", KINDS)
def test_blocking_and_async_methods_have_the_same_parameters(kind):
    theirs, ours = getattr(dledger, f"Async{kind}"), getattr(dledger, kind)
    for name in ["__init__", *public(theirs) & public(ours)]:
        if not callable(getattr(ours, name)):
            continue
        taken = [
            [
                (parameter.name, parameter.kind, parameter.default)
                for parameter in inspect.signature(getattr(client, name)).parameters.values()
                if parameter.name not in FOR_TESTS | OLDER_NAMES
            ]
            for client in (theirs, ours)
        ]
        assert taken[0] == taken[1], name


@pytest.mark.parametrize("kind", KINDS)
def test_repr_shows_the_class_and_group(kind):
    text = repr(make(kind))
    assert text.startswith(f"<{kind} ")
    assert "object at" not in text
    if "group" in KINDS[kind]:
        assert " g" in text


def test_too_late_to_recall_error_keeps_its_base_classes():
    assert issubclass(TooLateToRecallError, BrokerResponseError)
    assert issubclass(TooLateToRecallError, NotFoundError)


async def _async_generator(_work):
    yield


@pytest.mark.parametrize("kind", sorted(KINDS.keys() - {"Admin"}))
def test_every_client_refuses_async_hooks(kind):
    hooks = asyncio.sleep, _async_generator, contextlib.asynccontextmanager(_async_generator)
    for name, hook in itertools.product((kind, f"Async{kind}"), hooks):
        with pytest.raises(LocalProtocolError, match="not awaited"):
            getattr(dledger, name)(nameserver="127.0.0.1:1", hooks=[hook], **KINDS[kind])
