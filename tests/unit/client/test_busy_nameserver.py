"""Tests of queries while a nameserver is at its connection limit."""

import asyncio
from types import SimpleNamespace

import pytest

from dledger.client.cluster.nameservers import Nameservers
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, ConnectFailedError

CODES = {"busy:1": ResponseCode.SYSTEM_BUSY, "free:1": ResponseCode.SUCCESS}


class Remoting:
    def __init__(self):
        self.asked = []

    async def request(self, address, *_):
        self.asked.append(address)
        if address not in CODES:
            raise ConnectFailedError("down")
        return SimpleNamespace(code=CODES[address], ext={}, remark="connections_max is reached")


def query(nameservers):
    return asyncio.run(nameservers.request_any(RequestCode.GET_BROKER_CLUSTER_INFO))


def test_queries_move_to_the_next_nameserver():
    remoting = Remoting()
    nameservers = Nameservers(["busy:1", "free:1"], remoting)
    assert query(nameservers).code == query(nameservers).code == ResponseCode.SUCCESS
    assert remoting.asked == ["busy:1", "free:1", "free:1"]


def test_the_refusal_is_raised_if_no_other_nameserver_responds():
    nameservers = Nameservers(["busy:1", "down:1"], Remoting())
    with pytest.raises(BrokerResponseError, match="connections_max"):
        query(nameservers)
    assert not nameservers.is_unreachable
