"""Authentication and authorization of RocketMQ 5.x gRPC clients."""

import hmac
import json

import pytest

from broker.grpc.authorization import user_of
from dledger.access.credentials import make_credentials, write_credentials
from dledger.access.signing import is_signed_date, sign_login
from dledger.codes import RequestCode
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import ClientType, Code
from tests.support.brokers import TestClient
from tests.support.grpc_clients import address_of, connected, grpc_group, message

pytestmark = pytest.mark.virtual_time

SECRET, DATE = "yourSecretKey", "20260102T030405Z"
SIGNATURE = "00E9E68F105FA9C23210E16A6F1C520A2E692071"  # from the protocol reference


def signed(name, secret=SECRET):
    """Return a user's signed call metadata in the Go client's format."""
    signature = hmac.digest(secret.encode(), DATE.encode(), "sha1").hex()
    fields = f"Credential={name}//Rocketmq, SignedHeaders=x-mq-date-time, Signature={signature}"
    return {"x-mq-date-time": DATE, "authorization": f"MQv2-HMAC-SHA1 {fields}"}


@pytest.mark.steady_time
def test_signature_matches_the_protocol_reference():
    assert is_signed_date(SECRET, DATE, SIGNATURE)
    assert signed("ak")["authorization"].endswith(SIGNATURE.lower())
    assert user_of(signed("ak")) == "ak"
    for text in ("", "MQv2-HMAC-SHA1", "Basic abc", "a b=c,,=,Credential"):
        assert user_of({"authorization": text}) == ""


async def admin_of(leader, credentials):
    """Return a client logged in with the cluster's own credentials."""
    client = TestClient(leader.address)
    nonce = (await client.call(RequestCode.AUTHENTICATE)).ext["nonce"]
    proof = sign_login(credentials.secret_key, nonce)
    login = {"AccessKey": credentials.access_key, "Signature": proof}
    assert (await client.call(RequestCode.AUTHENTICATE, login)).code == 0
    return client


async def create_user(admin, name, *rules):
    """Create a user with the given (resource, action) permissions."""
    body = json.dumps({"username": name, "password": SECRET}).encode()
    answer = await admin.call(RequestCode.AUTH_CREATE_USER, {"username": name}, body)
    assert answer.code == 0, answer.remark
    entries = [{"resource": r, "actions": [a], "decision": "Allow"} for r, a in rules]
    subject = f"User:{name}"
    policies = [{"policyType": "Custom", "entries": entries}]
    body = json.dumps({"subject": subject, "policies": policies}).encode()
    answer = await admin.call(RequestCode.AUTH_CREATE_ACL, {"subject": subject}, body)
    assert answer.code == 0, answer.remark


def settings(**what):
    return pb.Settings(client_type=ClientType.PRODUCER, **what)


async def test_users_need_permissions_and_anonymous_calls_are_denied(tmp_path):
    credentials = make_credentials("root")
    path = tmp_path / "credentials.toml"
    write_credentials(path, credentials)
    changes = {"access": {"credentials": str(path)}}
    async with grpc_group(tmp_path, 1, **changes) as (_, leader):
        admin = await admin_of(leader, credentials)
        await admin.create_topic("t")
        await admin.create_topic("u")
        await create_user(admin, "ann", ("Topic:t", "Pub"))
        await create_user(admin, "bob", ("Group:g", "Sub"), ("Topic:t", "Sub"))
        async with connected(address_of(leader)) as client:
            who = client.metadata

            async def sends(topic="t"):
                answer = await client.call("SendMessage", messages=[message(topic)])
                return answer.status.code

            async def opens(**what):
                async with client.telemetry() as stream:
                    stream.say(settings=settings(**what))
                    return (await stream.hear()).status.code

            topics = [pb.Resource(name="t")]
            group = pb.Resource(name="g")
            publishing = {"publishing": pb.Publishing(topics=topics)}
            subscribing = {"subscription": pb.Subscription(group=group)}
            for stranger in ({}, signed("ann", "wrong"), signed("eve"), signed("")):
                client.metadata = {**who, **stranger}
                assert await sends() == Code.UNAUTHORIZED
                assert await opens(**publishing) == Code.UNAUTHORIZED
                answer = await client.call("Heartbeat")
                assert answer.status.code == Code.UNAUTHORIZED
            client.metadata = {}
            await client.done("Heartbeat")  # only a connectivity probe

            client.metadata = {**who, **signed("ann")}
            assert await sends() == Code.OK
            assert await sends("u") == Code.FORBIDDEN
            await client.done("QueryRoute", topic=topics[0])
            assert await opens(**publishing) == Code.OK
            assert await opens(**subscribing) == Code.FORBIDDEN
            assignment = {"topic": topics[0], "group": group}
            answer = await client.call("QueryAssignment", **assignment)
            assert answer.status.code == Code.FORBIDDEN

            client.metadata = {**who, **signed("bob")}
            assert await sends() == Code.FORBIDDEN
            await client.done("Heartbeat", group=group)
            await client.done("QueryAssignment", **assignment)
            assert await opens(**subscribing) == Code.OK
            answer = await client.call("QueryRoute", topic=pb.Resource(name="u"))
            assert answer.status.code == Code.FORBIDDEN
        await admin.close()


@pytest.mark.parametrize("method", ["EndTransaction", "RecallMessage"])
async def test_calls_mapped_to_remoting_requests_are_authorized(tmp_path, method):
    credentials = make_credentials("root")
    path = tmp_path / "credentials.toml"
    write_credentials(path, credentials)
    changes = {"access": {"credentials": str(path)}}
    async with grpc_group(tmp_path, 1, **changes) as (_, leader):
        admin = await admin_of(leader, credentials)
        await admin.create_topic("t")
        await create_user(admin, "bob", ("Topic:t", "Sub"))
        async with connected(address_of(leader)) as client:
            client.metadata = {**client.metadata, **signed("bob")}
            handle = "djEgdCBicm9rZXItYSAxIHg="  # v1 t broker-a 1 x
            fields = {
                "EndTransaction": {"transaction_id": "1-1", "resolution": 1},
                "RecallMessage": {"recall_handle": handle},
            }[method]
            answer = await client.call(method, topic=pb.Resource(name="t"), **fields)
            assert answer.status.code == Code.FORBIDDEN, answer
        await admin.close()
