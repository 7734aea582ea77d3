"""Tests of a broker group's origin."""

from dledger.group_origin import GroupOrigin
from dledger.remoting.bodies.membership import GroupConfiguration


def test_a_configuration_with_an_origin_is_hashable():
    configurations = {
        GroupConfiguration(
            index=1, term=1, next_incarnation=2, members=(), origin=GroupOrigin("r", {1: name})
        )
        for name in "aab"
    }
    assert len(configurations) == 2
