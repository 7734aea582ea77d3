"""Tests of the definitions of teams, and of the owner of a name."""

import pytest

from dledger.errors import InvalidParameterError
from dledger.teams import TEAMS_MAX, Quota, QuotaOptions, Team, TeamChange, TeamDirectory

TEAMS = TeamDirectory([Team("shop", ("cart", "shop-")), Team("eu", ("shop-eu-",))])


@pytest.mark.parametrize(
    ("name", "owner"),
    [
        ("shop-eu", "shop"),
        ("cart", "shop"),
        ("shop-eu-orders", "eu"),
        ("%RETRY%shop-eu-mail", "eu"),
        ("%DLQ%cart%x", "shop"),
        ("%DLQ%", None),
        ("shop", None),
    ],
)
def test_the_longest_prefix_wins(name, owner):
    assert TEAMS.owner(name) is TEAMS.by_name.get(owner)


@pytest.mark.parametrize(
    "change",
    [
        *map(TeamChange, ("", "a b", "a" * 128, "cart")),
        *(TeamChange("a", prefixes) for prefixes in ((), ("",), ("%DLQ%",), ("shop-",))),
        *(TeamChange("a", None, {"topics": limit}) for limit in (0, -1, 1.5, True, 1 << 63)),
        TeamChange("a", None, {"queues": 1}),
    ],
)
def test_an_invalid_change_is_refused(change):
    with pytest.raises(InvalidParameterError):
        TEAMS.changed(change)


def test_the_limit_on_teams_refuses_only_new_ones():
    teams = TeamDirectory(Team(f"t{each}", (f"t{each}",)) for each in range(TEAMS_MAX))
    assert teams.changed(TeamChange("t1", ("x",))) == Team("t1", ("x",))
    with pytest.raises(InvalidParameterError, match="limit of"):
        teams.changed(TeamChange("new"))


def test_each_quota_has_a_keyword():
    assert list(QuotaOptions.__annotations__) == list(Quota)
