"""Tests that no broker request lets a user read or change another team's resources."""

import pytest

from broker.access import authorizer
from dledger.codes import RequestCode as Code
from dledger.grpc import definitions_pb2 as pb
from tests.integration.grpc.test_access import signed
from tests.support.grpc_clients import address_of, connected
from tests.support.handler_permissions import every_answer, every_call
from tests.support.isolation import SECRETS, two_teams, walk_calls, walk_requests
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_no_request_reaches_another_team(tmp_path):
    async with two_teams(tmp_path) as teams:
        assert await walk_requests(teams, every_answer()) == []


async def test_no_grpc_call_reaches_another_team(tmp_path):
    async with (
        two_teams(tmp_path) as teams,
        connected(address_of(teams.broker), client_id="ben") as client,
    ):
        client.metadata = {**client.metadata, **signed("ben", SECRETS["ben"])}
        assert await walk_calls(teams, client, sorted(every_call())) == []


async def test_transaction_checks_skip_another_teams_producer_in_the_group(tmp_path):
    quick = {"immunity_s": 0.1, "check_interval_s": 0.1}
    async with two_teams(tmp_path, transactions=quick) as teams:

        def asked():
            return sum(code == Code.CHECK_TRANSACTION_STATE for code, _ in teams.asked)

        await until(lambda: asked() >= 3, "the producer that may is asked")
        assert Code.CHECK_TRANSACTION_STATE not in {code for code, _ in teams.told}


@pytest.mark.parametrize(
    ("hole", "code"),
    [("require", Code.VIEW_MESSAGE_BY_ID), ("require", Code.CONSUMER_SEND_MESSAGE_BACK),
     ("require", Code.END_TRANSACTION), ("_decide", Code.GET_TOPIC_STATS_INFO),
     ("check_reply", Code.SEND_REPLY_MESSAGE), ("may", Code.AUTH_LIST_USER)],
)  # fmt: skip
async def test_the_walk_detects_a_missing_permission_check(tmp_path, monkeypatch, hole, code):
    async with two_teams(tmp_path) as teams:
        monkeypatch.setattr(authorizer.Authorizer, hole, lambda *_args, **_more: True)
        variants = ("their names", "his names, their places")
        faults = await walk_requests(teams, {code: every_answer()[code]}, variants)
        assert {name for name, _, _ in faults} == {code.name}


@pytest.mark.steady_time
def test_the_walk_calls_every_method_that_is_served():
    served = {name.removesuffix("Request") for name in dir(pb) if name.endswith("Request")}
    assert {*every_call()} == served
