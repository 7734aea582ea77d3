"""Tests of the check-backs and replies that a leader passes to other replicas."""

import asyncio
from types import SimpleNamespace

from broker.clients.remote_producers import RemoteProducers
from dledger.codes import RequestCode, ResponseCode
from tests.support.one_replica import group_of


async def test_distant_standbys_are_not_asked_for_each_transaction_of_an_offline_group():
    """Check-backs are sent one at a time, so these would hold up those of other groups."""
    asked, now_s, connected = [], 0.0, set()

    async def request(address, *_):
        asked.append(address)
        is_there = address in connected
        return SimpleNamespace(
            code=ResponseCode.SUCCESS if is_there else ResponseCode.QUERY_NOT_FOUND
        )

    raft = SimpleNamespace(
        configuration=group_of("e1", "e2").with_learner("w1", "w:1", "w:2", is_standby=True),
        peer_progress=lambda: {name: {"connected": True} for name in ("e2", "w1")},
    )
    clock = SimpleNamespace(monotonic=lambda: now_s)
    producers = RemoteProducers(
        SimpleNamespace(raft=raft, clock=clock, address_of=str),
        SimpleNamespace(send_check_back=lambda *_: False),
        SimpleNamespace(request=request),
    )

    async def check(group):
        asked.clear()
        return await producers.check_back(group, RequestCode.CHECK_TRANSACTION_STATE, {}, b"", "")

    assert not await check("offline") and asked == ["e2", "w1"]
    for now_s in (1.0, 9.0):  # noqa: B007 - the clock reads it
        assert not await check("offline") and asked == ["e2"]
    connected.add("w1")
    assert await check("other") and await check("other")
    now_s = 11.0
    assert await check("offline")


async def test_a_reply_reaches_all_standbys_in_one_round_trip():
    standbys, events = ["w1", "w2", "w3"], []

    async def request(address, *_):
        events.append(address)
        await asyncio.sleep(0)
        events.append("response")
        code = ResponseCode.SUCCESS if address == "w2" else ResponseCode.QUERY_NOT_FOUND
        return SimpleNamespace(code=code)

    raft = SimpleNamespace(
        configuration=SimpleNamespace(standbys=standbys),
        peer_progress=lambda: {name: {"connected": True} for name in (*standbys, "z")},
    )
    producers = RemoteProducers(
        SimpleNamespace(raft=raft, address_of=str),
        SimpleNamespace(connection_of_producer=lambda _: None),
        SimpleNamespace(request=request),
    )
    response = await producers.reply("client", {}, b"", ("", "host"))
    assert response.code == ResponseCode.SUCCESS
    assert events == ["z", "response", *standbys, *["response"] * 3]
