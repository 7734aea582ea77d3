"""How long a superseded replica stays connected to offer repairs."""

import asyncio
from unittest.mock import Mock

import pytest

from broker.repair import superseded
from broker.repair.exchange import RESPONSE_TIMEOUT_S, RETRY_S, Exchange
from broker.repair.rules import Damage
from dledger.raft.repair_only_node import SupersededNode
from tests.support.virtual_loop import run_virtual


@pytest.mark.parametrize(
    ("records", "asks_for_s", "min_s", "max_s"),
    [([], 20, 1, 5), ([b"large"], 20, 20, 26), ([b"large"], 1000, 60, 180)],
    ids=["nothing to offer", "slow link", "never accepted"],
)
def test_it_stays_while_a_peer_asks_for_its_records(monkeypatch, records, asks_for_s, min_s, max_s):
    monkeypatch.setattr(superseded, "without_supersession", lambda members: members)
    monkeypatch.setattr(Exchange, "_respond", lambda _self, _damage: {"records": records})
    node, request = (
        Mock(SupersededNode),
        {"type": "repair_request", "damage": Damage(0, None, None)},
    )

    async def main():
        loop = asyncio.get_running_loop()
        began = loop.time()
        serving = asyncio.create_task(superseded.serve_repairs(Mock(), Mock(), lambda *_: node))
        while not (await asyncio.wait({serving}, timeout=RESPONSE_TIMEOUT_S + RETRY_S))[0]:
            if loop.time() - began < asks_for_s:
                node.on_repair_message("voter", request)
        await serving
        assert min_s <= loop.time() - began <= max_s

    run_virtual(main())
