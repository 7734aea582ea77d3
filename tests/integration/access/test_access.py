"""Tests of the broker's users, ACL rules, signatures and logins over sockets."""

import asyncio
import functools
import json
import logging
from types import SimpleNamespace

import pytest

from broker.access.authorizer import Principal, on_behalf_of
from dledger.access.credentials import make_credentials, write_credentials
from dledger.access.signing import sign, sign_login
from dledger.codes import EXT_BORN_HOST, EXT_LANGUAGE, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.message import decode_stored, parse_offset_message_id
from dledger.remoting.bodies.admin import decode_differences
from dledger.remoting.commands import encode_request
from dledger.remoting.headers import to_ext
from tests.support.brokers import TestClient, single_broker
from tests.support.clocks import FreezableClock
from tests.support.remoting_peers import raw_peer
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

SECRET = "a secret of ann"


def on_a_loop(test):
    """Wrap a coroutine function as a synchronous test."""

    @functools.wraps(test)
    def run(*args, **fixtures):
        asyncio.run(test(*args, **fixtures))

    return run


class SigningClient(TestClient):
    """A client that signs each request, as RocketMQ's clients do."""

    __test__ = False

    def __init__(self, address, name, secret):
        super().__init__(address)
        self.name, self.secret = name, secret

    async def call(self, code, ext=None, body=b"", timeout_s=10.0):
        fields = {**_texts(ext), "AccessKey": self.name}
        fields["Signature"] = sign(self.secret, fields, body)
        return await super().call(code, fields, body, timeout_s)


def _texts(ext):
    fields = {} if ext is None else ext if isinstance(ext, dict) else to_ext(ext)
    return {name: str(value).lower() if isinstance(value, bool) else str(value)
            for name, value in fields.items() if value is not None}  # fmt: skip


async def log_in(client, name, secret):
    nonce = (await client.call(Code.AUTHENTICATE)).ext["nonce"]
    fields = {"AccessKey": name, "Signature": sign_login(secret, nonce)}
    return await client.call(Code.AUTHENTICATE, fields)


class Cluster:
    """A broker with access control, an anonymous client and a client for the cluster user."""

    def __init__(self, directory, **access):
        self.credentials = make_credentials("root")
        path = directory / "credentials.toml"
        write_credentials(path, self.credentials)
        self.clock = FreezableClock()
        access["credentials"] = str(path)
        self.broker_context = single_broker(directory, clock=self.clock, access=access)
        self.clients = []

    async def __aenter__(self):
        self.broker, self.anonymous = await self.broker_context.__aenter__()
        self.root = self.signing("root", self.credentials.secret_key)
        return self

    async def __aexit__(self, *exc):
        for client in self.clients:
            await client.close()
        await self.broker_context.__aexit__(*exc)

    def signing(self, name, secret):
        self.clients.append(SigningClient(self.anonymous.address, name, secret))
        return self.clients[-1]

    async def admin(self, code, body=None, **fields):
        answer = await self.root.call(
            code, fields, b"" if body is None else json.dumps(body).encode()
        )
        assert answer.code == 0, answer.remark
        return json.loads(answer.body or b"null")

    async def create_user(self, name="ann", secret=SECRET, **more):
        await self.admin(
            Code.AUTH_CREATE_USER, {"username": name, "password": secret, **more}, username=name
        )

    async def grant(self, *entries, name="ann"):
        rules = [{"resource": r, "actions": list(a), "decision": "Allow"} for r, *a in entries]
        body = {"subject": f"User:{name}", "policies": [{"policyType": "Custom", "entries": rules}]}
        await self.admin(Code.AUTH_CREATE_ACL, body, subject=f"User:{name}")


@on_a_loop
async def test_requests_need_a_known_user_with_permission(tmp_path, caplog):
    caplog.set_level(logging.INFO, "dledger.audit")
    async with Cluster(tmp_path) as cluster:
        await cluster.root.create_topic("orders")
        await cluster.root.create_topic("other")
        refused = await cluster.anonymous.send("orders", b"x")
        assert refused.code == ResponseCode.NO_PERMISSION
        assert "no user is named" in refused.remark
        assert "DLEDGER_CREDENTIALS" in refused.remark
        await cluster.create_user()
        ann = cluster.signing("ann", SECRET)
        assert (await ann.send("orders", b"x")).code == ResponseCode.NO_PERMISSION
        await cluster.grant(("Topic:ord*", "Pub", "Sub"), ("Group:g", "Sub"))
        assert (await ann.send("orders", b"x")).code == 0
        assert (await ann.pull("orders")).code == 0
        no = await ann.send("other", b"x")
        assert no.code == ResponseCode.NO_PERMISSION
        assert "Pub on Topic:other" in no.remark
        assert (await ann.pull("orders", group="h")).code == ResponseCode.NO_PERMISSION
        assert (await ann.call(Code.GET_BROKER_CONFIG)).code == ResponseCode.NO_PERMISSION
        wrong = cluster.signing("ann", "not her secret")
        assert (await wrong.send("orders", b"x")).code == ResponseCode.NO_PERMISSION
        assert (await cluster.signing("bob", SECRET).send("orders", b"x")).code == 16
    assert "user=ann" in caplog.text
    assert SECRET not in caplog.text


@on_a_loop
async def test_each_pipelined_send_is_authorized(tmp_path):
    """Sends are encoded as by RocketMQ's clients. The authorized ones take the fast path."""
    async with Cluster(tmp_path) as cluster:
        for topic in ("orders", "other"):
            await cluster.root.create_topic(topic)
        await cluster.create_user()
        await cluster.grant(("Topic:orders", "Pub"), ("Topic:other", "Sub"))
        server, taken = cluster.broker._server, []
        take = server.fast_path

        def count(connection, frames):
            before = len(frames)
            took = take(connection, frames)
            taken.append(before - len(frames))
            return took

        server.fast_path = count

        def send(number, topic="orders", secret=SECRET, signed_body=b"x"):
            fields = {"a": "g", "b": topic, "e": "0", "g": "5", "i": f"UNIQ_KEY\x01K{number}\x02"}
            fields |= {"AccessKey": "ann"}
            fields["Signature"] = sign(secret, fields, signed_body)
            return encode_request(Code.SEND_MESSAGE_V2, number, fields, b"x", language="JAVA")

        requests = [
            send(0),
            send(1, "other"),
            send(2),
            send(3, secret="not her secret"),
            send(4, signed_body=b"y"),
            send(5),
        ]
        async with raw_peer(cluster.anonymous.address) as client:
            client.send(b"".join(requests))
            answers = [await client.receive() for _ in requests]
        codes = {answer.opaque: answer.code for answer in answers}
        assert codes == {0: 0, 1: 16, 2: 0, 3: 16, 4: 16, 5: 0}
        assert sum(taken) == 3


@on_a_loop
async def test_user_changes_are_idempotent_for_rocketmqs_tools(tmp_path):
    async with Cluster(tmp_path) as cluster:
        user = {"username": "ann", "password": SECRET, "userType": "Normal"}
        rule = {"subject": "User:ann", "resource": "Topic:t"}
        name, told = {"username": "ann"}, {EXT_LANGUAGE: "JAVA"}
        for _ in range(2):
            await cluster.admin(Code.AUTH_CREATE_USER, user, username="ann", **told)
        for other in ({"password": "another secret"}, {"userType": "Super"}):
            body = json.dumps({**user, **other}).encode()
            answer = await cluster.root.call(Code.AUTH_CREATE_USER, {"username": "ann"}, body)
            assert "already" in answer.remark
        await cluster.grant(("Topic:t", "Pub"))
        for code, fields in ((Code.AUTH_DELETE_ACL, rule), (Code.AUTH_DELETE_USER, name)):
            for _ in range(2):
                await cluster.admin(code, **fields, **told)
            assert (await cluster.root.call(code, fields)).code != 0  # an error for our client
        answer = await cluster.root.call(Code.AUTH_DELETE_USER, {"username": "root", **told})
        assert answer.code == ResponseCode.NO_PERMISSION


@on_a_loop
async def test_a_login_lasts_until_the_user_is_disabled(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.root.create_topic("orders")
        await cluster.create_user()
        await cluster.grant(("Topic:orders", "Pub"))
        client = cluster.anonymous
        assert (await log_in(client, "ann", "not her secret")).code == ResponseCode.NO_PERMISSION
        assert (await client.send("orders", b"x")).code == ResponseCode.NO_PERMISSION
        assert (await log_in(client, "ann", SECRET)).code == 0
        assert (await client.send("orders", b"x")).code == 0
        await cluster.grant(("Topic:other", "Pub"))
        assert (await client.send("orders", b"x")).code == 0  # a rule change keeps the login
        await cluster.admin(Code.AUTH_UPDATE_USER, {"userStatus": "disable"}, username="ann")
        for _ in range(2):
            refused = await client.send("orders", b"x")
            assert refused.code == ResponseCode.NO_PERMISSION
            assert "user ann: disabled or removed" in refused.remark


@on_a_loop
async def test_a_long_poll_returns_nothing_after_its_user_is_disabled(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.root.create_topic("orders")
        await cluster.create_user()
        await cluster.grant(("Topic:orders", "Sub"), ("Group:g", "Sub"))
        ann = cluster.signing("ann", SECRET)
        waiting = asyncio.create_task(ann.pull("orders", wait_ms=20_000))
        polls = cluster.broker._services.pulls.polls.table
        await until(lambda: len(polls) == 1, "the pull waits")
        await cluster.admin(Code.AUTH_UPDATE_USER, {"userStatus": "disable"}, username="ann")
        assert (await cluster.root.send("orders", b"not for ann")).code == 0
        answer = await waiting
        assert (answer.code, answer.body) == (ResponseCode.PULL_NOT_FOUND, b"")
        assert (await ann.pull("orders")).code == ResponseCode.NO_PERMISSION


@on_a_loop
async def test_a_login_nonce_is_single_use(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.create_user()
        client = cluster.anonymous
        nonce = (await client.call(Code.AUTHENTICATE)).ext["nonce"]
        fields = {"AccessKey": "ann", "Signature": sign_login(SECRET, nonce)}
        assert (await client.call(Code.AUTHENTICATE, fields)).code == 0
        assert (await client.call(Code.AUTHENTICATE, fields)).code == ResponseCode.NO_PERMISSION


@on_a_loop
async def test_the_previous_secret_is_valid_during_the_grace_period(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.root.create_topic("orders")
        await cluster.create_user()
        await cluster.grant(("Topic:orders", "Pub"))
        old, new = cluster.signing("ann", SECRET), cluster.signing("ann", "another secret")
        change = {"password": "another secret"}
        await cluster.admin(Code.AUTH_UPDATE_USER, change, username="ann", graceMs="600000")
        assert (await old.send("orders", b"x")).code == 0
        assert (await new.send("orders", b"x")).code == 0
        # A retry after a lost response keeps the previous secret valid.
        await cluster.admin(Code.AUTH_UPDATE_USER, change, username="ann", graceMs="600000")
        assert (await old.send("orders", b"x")).code == 0
        assert (await new.send("orders", b"x")).code == 0
        await cluster.admin(Code.AUTH_UPDATE_USER, change, username="ann")
        assert (await old.send("orders", b"x")).code == ResponseCode.NO_PERMISSION
        assert (await new.send("orders", b"x")).code == 0


@on_a_loop
async def test_a_login_expires_with_its_secret(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.root.create_topic("orders")
        await cluster.create_user()
        await cluster.grant(("Topic:orders", "Pub"))
        client = cluster.anonymous
        assert (await log_in(client, "ann", SECRET)).code == 0
        cluster.clock.hold()
        change = {"password": "another secret"}
        await cluster.admin(Code.AUTH_UPDATE_USER, change, username="ann", graceMs="1000")
        assert (await client.send("orders", b"x")).code == 0
        cluster.clock.advance(1)
        assert (await client.send("orders", b"x")).code == ResponseCode.NO_PERMISSION
        await cluster.admin(Code.AUTH_UPDATE_USER, {"password": "a third one"}, username="ann")
        assert (await client.send("orders", b"x")).code == ResponseCode.NO_PERMISSION


@on_a_loop
async def test_only_servers_may_set_the_born_host(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.root.create_topic("orders")
        await cluster.create_user()
        await cluster.grant(("Topic:orders", "Pub"))
        elsewhere = {EXT_BORN_HOST: "10.9.8.7:6543"}
        for client, host in ((cluster.signing("ann", SECRET), "127.0.0.1"), (None, "10.9.8.7")):
            if client is None:
                client = cluster.anonymous
                assert (await log_in(client, "root", cluster.credentials.secret_key)).code == 0
            sent = await client.send("orders", b"x", ext=elsewhere)
            found = await cluster.root.call(
                Code.VIEW_MESSAGE_BY_ID,
                {"offset": parse_offset_message_id(sent.ext["msgId"])[2]},
            )
            assert decode_stored(found.body).born_host.startswith(host)


@on_a_loop
async def test_a_topic_with_messages_of_all_topics_needs_permission_on_all(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.create_user()
        ann, place = cluster.signing("ann", SECRET), "TRANS_CHECK_MAX_TIME_TOPIC"
        await cluster.grant((f"Topic:{place[:5]}*", "Sub"), ("Group:g", "Sub"))
        refused = await ann.pull(place)
        assert refused.code == ResponseCode.NO_PERMISSION
        assert "Sub on Topic:*" in refused.remark


@on_a_loop
async def test_report_only_logs_denials_and_allows_the_requests(tmp_path, caplog):
    caplog.set_level(logging.INFO, "dledger.audit")
    async with Cluster(tmp_path, report_only=True) as cluster:
        await cluster.root.create_topic("orders")
        await cluster.create_user()
        for client in (
            cluster.anonymous,
            cluster.signing("ann", "wrong"),
            cluster.signing("eve", SECRET),
            cluster.signing("ann", SECRET),
        ):
            for _ in range(2):
                assert (await client.send("orders", b"x")).code == 0
        assert (await log_in(cluster.anonymous, "ann", "wrong")).code == 0
    lines = [line.getMessage() for line in caplog.records if "request=SEND" in line.getMessage()]
    # The second send of each client is suppressed, and logged when the broker stops.
    assert [line.partition(" from=")[0] for line in lines] == 2 * [
        "would be refused: user=(nobody)", "would be refused: user=ann",
        "would be refused: user=eve", "would be refused: user=ann",
    ]  # fmt: skip


@on_a_loop
async def test_a_user_cannot_escalate_privileges(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.create_user()
        await cluster.create_user("bob", "a secret of bob", userType="Super")
        await cluster.grant(("Cluster:*", "All"), ("User:*", "All"), ("Topic:a*", "Pub"))
        ann = cluster.signing("ann", SECRET)

        async def code_of(code, body, name):
            fields = {"username": name, "subject": f"User:{name}"}
            return (await ann.call(code, fields, json.dumps(body).encode())).code

        no = ResponseCode.NO_PERMISSION
        assert await code_of(Code.AUTH_UPDATE_USER, {"userType": "Super"}, "ann") == no
        assert await code_of(Code.AUTH_UPDATE_USER, {"password": "stolen!!"}, "bob") == no
        assert await code_of(Code.AUTH_DELETE_USER, {}, "bob") == no
        new = {"username": "cat", "password": "a secret of cat"}
        assert await code_of(Code.AUTH_CREATE_USER, {**new, "userType": "Super"}, "cat") == no
        assert await code_of(Code.AUTH_CREATE_USER, new, "cat") == 0

        def rules(resource, *actions):
            entry = {"resource": resource, "actions": actions, "decision": "Allow"}
            return {"policies": [{"policyType": "Custom", "entries": [entry]}]}

        assert await code_of(Code.AUTH_CREATE_ACL, rules("Topic:ab", "Pub"), "cat") == 0
        assert await code_of(Code.AUTH_CREATE_ACL, rules("Topic:ab", "Sub"), "cat") == no
        assert await code_of(Code.AUTH_CREATE_ACL, rules("*", "Pub"), "ann") == no


@on_a_loop
async def test_users_and_rules_are_shown_without_secrets(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.create_user(userType="Super")
        await cluster.create_user("bob", "a secret of bob")
        users = await cluster.admin(Code.AUTH_LIST_USER)
        assert [(user["username"], user["userType"]) for user in users] == [
            ("ann", "Super"), ("bob", "Normal")]  # fmt: skip
        assert "password" not in users[0]
        await cluster.grant(("Topic:a", "Pub"), ("Topic:b*", "Sub"), name="bob")
        (acl,) = await cluster.admin(Code.AUTH_LIST_ACL, subjectFilter="User:bob")
        assert [entry["resource"] for entry in acl["policies"][0]["entries"]] == [
            "Topic:a",
            "Topic:b*",
        ]
        await cluster.admin(Code.AUTH_DELETE_ACL, subject="User:bob", resource="Topic:a")
        (acl,) = await cluster.admin(Code.AUTH_LIST_ACL, resourceFilter="Topic:b")
        assert len(acl["policies"][0]["entries"]) == 1
        await cluster.admin(Code.AUTH_DELETE_USER, username="bob")
        assert await cluster.admin(Code.AUTH_GET_USER, username="bob") is None
        assert await cluster.admin(Code.AUTH_LIST_ACL) == []


@pytest.mark.parametrize(
    ("code", "fields", "body"),
    [
        (Code.AUTH_CREATE_USER, {}, {"password": SECRET}),
        (Code.AUTH_CREATE_USER, {"username": "a b"}, {"password": SECRET}),
        (Code.AUTH_CREATE_USER, {"username": "ann"}, {"password": "short"}),
        (Code.AUTH_CREATE_USER, {"username": "root"}, {"password": SECRET}),
        (Code.AUTH_UPDATE_USER, {"username": "nobody"}, {"password": SECRET}),
        (Code.AUTH_UPDATE_USER, {"username": "root"}, {"password": SECRET}),
        (Code.AUTH_CREATE_ACL, {"subject": "ann"}, {}),
        (Code.AUTH_DELETE_ACL, {"subject": "User:ann"}, {}),
    ],
)
@on_a_loop
async def test_invalid_user_and_acl_requests_are_rejected(tmp_path, code, fields, body):
    async with Cluster(tmp_path) as cluster:
        answer = await cluster.root.call(code, fields, json.dumps(body).encode())
        assert answer.code != 0
        assert answer.remark
        assert SECRET not in answer.remark


@on_a_loop
async def test_without_credentials_authentication_is_disabled(tmp_path):
    async with single_broker(tmp_path) as (_, client):
        await client.create_topic("orders")
        assert (await client.call(Code.AUTHENTICATE)).ext.get("nonce") is None
        assert (await client.send("orders", b"x")).code == 0
        body = json.dumps({"password": SECRET}).encode()
        refused = await client.call(Code.AUTH_CREATE_USER, {"username": "ann"}, body)
        assert "access.credentials" in refused.remark


@on_a_loop
async def test_users_survive_a_restart(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.create_user()
        credentials = cluster.credentials
    again = Cluster(tmp_path)
    write_credentials(tmp_path / "credentials.toml", credentials)
    again.credentials = credentials
    async with again as cluster:
        await until(lambda: cluster.broker.raft.is_serving, "it serves")
        assert len(await cluster.admin(Code.AUTH_LIST_USER)) == 1


@on_a_loop
async def test_subscription_conflict_counts_need_get_on_the_cluster(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.create_user()
        await cluster.grant(("Group:g", "Sub"))
        counts = cluster.broker._services.context.clients.guard_counts
        counts.detected, counts.refused = 3, 2
        for client, expected in ((cluster.root, (3, 2)), (cluster.signing("ann", SECRET), (0, 0))):
            response = await client.call(Code.GET_SUBSCRIPTION_DIFFERENCES, {"group": "g"})
            found = decode_differences(response.body)
            assert (found.detected, found.refused) == expected


@on_a_loop
async def test_a_forwarded_anonymous_request_stays_anonymous(tmp_path):
    """A follower with `report_only` forwards requests without a user to an enforcing leader."""
    async with Cluster(tmp_path) as cluster:
        forwarded = SimpleNamespace(principal=Principal(None, "10.0.0.1"))
        for claimed in ({}, {"dlAsker": "root"}):
            fields = {**claimed, "dlForwarded": "1", **on_behalf_of(forwarded)}
            response = await cluster.root.call(Code.GET_BROKER_CONFIG, fields)
            assert response.code == ResponseCode.NO_PERMISSION
