"""Tests for client credentials, login and the fallback to RocketMQ request signing."""

from __future__ import annotations

import asyncio

import pytest

from dledger import AsyncAdmin, AsyncProducer, AsyncPushConsumer, AsyncSimpleConsumer, Message
from dledger.access.credentials import Credentials, make_credentials, write_credentials
from dledger.access.signing import is_signed
from dledger.client.config import (
    AdminConfig,
    ProducerConfig,
    PushConsumerConfig,
    SessionConfig,
    SimpleConsumerConfig,
)
from dledger.client.credentials import client_credentials
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import ConfigError, DLedgerError, NotAdmittedError
from dledger.remoting.client import RemotingClient
from dledger.testing import AsyncLocalCluster
from tests.support.brokers import single_broker
from tests.support.remoting_peers import ScriptedHandler, run, serving

ANN = Credentials(access_key="ann", secret_key="a secret of ann")


def test_credentials_come_from_arguments_environment_or_file(tmp_path):
    path = tmp_path / "ann.toml"
    write_credentials(path, ANN)
    given = {"DLEDGER_ACCESS_KEY": "ann", "DLEDGER_SECRET_KEY": ANN.secret_key}
    assert client_credentials(environ={}) is None
    assert client_credentials("ann", ANN.secret_key, {})() == ANN
    assert client_credentials(environ=given)() == ANN
    from_file = client_credentials(environ={"DLEDGER_CREDENTIALS": str(path)})
    assert from_file() == ANN
    bob = Credentials(access_key="bob", secret_key="a secret of bob")
    write_credentials(path, bob)
    assert from_file() == bob
    with pytest.raises(ConfigError, match=r"secret_key.*missing"):
        client_credentials("ann", environ={})
    with pytest.raises(ConfigError, match="cannot be read"):
        client_credentials(environ={"DLEDGER_CREDENTIALS": str(tmp_path / "none")})


def test_a_connection_logs_in_before_its_first_request(tmp_path):
    own = make_credentials("root")
    path = tmp_path / "credentials.toml"
    write_credentials(path, own)

    async def main():
        access = {"credentials": str(path)}
        async with single_broker(tmp_path, access=access) as (_, stranger):
            address = stranger.address
            refused = await stranger.call(RequestCode.GET_BROKER_CONFIG)
            assert refused.code == ResponseCode.NO_PERMISSION
            client = RemotingClient(credentials=lambda: own)
            answers = await asyncio.gather(
                *(client.request(address, RequestCode.GET_BROKER_CONFIG) for _ in range(5))
            )
            assert {answer.code for answer in answers} == {0}
            client.give_up(address, "to come again")
            assert (await client.request(address, RequestCode.GET_BROKER_CONFIG)).code == 0
            await client.close()
            client = RemotingClient(credentials=lambda: ANN)
            with pytest.raises(NotAdmittedError, match="refused the login of user ann") as caught:
                await client.request(address, RequestCode.GET_BROKER_CONFIG)
            assert ANN.secret_key not in str(caught.value)
            await client.close()

    run(main)


def test_requests_are_signed_if_the_server_does_not_support_login():
    def answer(connection, command):
        if command.code == RequestCode.AUTHENTICATE:
            connection.reply(command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
        else:
            good = is_signed(ANN.secret_key, command.ext, command.body)
            connection.reply(command, 0 if good else ResponseCode.NO_PERMISSION, command.ext)

    async def main():
        async with serving(ScriptedHandler(answer)) as (_, address):
            client = RemotingClient(credentials=lambda: ANN)
            for ext, body in ((None, b""), ({"b": 1, "a": "ü"}, b"x"), ({"c": True}, [b"x", b"y"])):
                answered = await client.request(address, 10, ext, body)
                assert answered.code == 0
                assert answered.ext["AccessKey"] == "ann"
            assert len(client.connections) == 1
            await client.close()

    run(main)


def test_an_unknown_user_fails_fast_without_flooding_the_brokers(tmp_path, caplog, monkeypatch):
    own = make_credentials("root")
    path = tmp_path / "credentials.toml"
    write_credentials(path, own)
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(path))  # for the cluster's own requests

    async def main():
        async with AsyncLocalCluster(
            replicas=3, settings={"access": {"credentials": str(path)}}
        ) as cluster:
            ann = {"access_key": "ann", "secret_key": "a mistake"}
            more = {"nameserver": cluster.nameserver, **ann}
            patient = SessionConfig(operation_timeout_s=100.0)
            begin = asyncio.get_running_loop().time()
            async with AsyncAdmin(**more, config=AdminConfig(session=patient)) as admin:
                with pytest.raises(NotAdmittedError, match="refused the login of user ann"):
                    await admin.create_topic("t")
            config = ProducerConfig(session=patient, send_timeout_s=100.0)
            async with AsyncProducer(**more, config=config) as producer:
                with pytest.raises(DLedgerError, match="refused the login of user ann"):
                    await producer.send(Message("TBW102", b"x"))
            more["subscriptions"] = {"TBW102": "*"}
            for kind, settings in (
                (AsyncSimpleConsumer, SimpleConsumerConfig),
                (AsyncPushConsumer, PushConsumerConfig),
            ):
                with pytest.raises(NotAdmittedError, match="refused the login of user ann"):
                    await kind("g", **more, config=settings(session=patient)).start()
            assert asyncio.get_running_loop().time() - begin < 60

    run(main)
    refused = [line for line in caplog.messages if "refused: user=ann" in line]
    assert 0 < len(refused) < 40  # no endless retries
