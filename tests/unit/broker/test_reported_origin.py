"""The generation that a replica reports to the nameservers."""

from types import SimpleNamespace

import pytest

from broker.cluster.registration import Registrar
from dledger.group_origin import GroupOrigin, decode_origin

RESTORED = GroupOrigin(restore_id="r", restored_ms=5)


@pytest.mark.parametrize(
    ("origin", "is_serving", "peer_level", "reported"),
    [
        (RESTORED, True, 4, RESTORED),
        (RESTORED, True, None, RESTORED),  # a peer that is down must not lift the fence
        (RESTORED, False, 3, RESTORED),
        (RESTORED, True, 3, None),  # as leader, that peer would get no route
        (GroupOrigin(), True, 4, None),
        (None, True, 4, None),
    ],
)
def test_a_leader_reports_its_generation_unless_a_peer_could_not(
    origin, is_serving, peer_level, reported
):
    raft = SimpleNamespace(
        identity=SimpleNamespace(origin=origin), is_serving=is_serving, levels={"peer": peer_level}
    )
    registrar = SimpleNamespace(_context=SimpleNamespace(raft=raft))
    assert decode_origin(Registrar._reported_origin(registrar)) == reported
