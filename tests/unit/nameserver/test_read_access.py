"""Nameserver read access, based on the user list of each broker group."""

import random

import pytest

from dledger.access.policies import Action, Kind, RequiredPermission, make_rule
from nameserver.authorizer import REQUIREMENTS
from nameserver.handlers import NameserverHandlers
from nameserver.read_access import KnownUser, UserDirectory
from nameserver.route_table import RouteTable
from tests.support.clocks import ManualClock

HERE = "10.0.0.1"
SEE = RequiredPermission(Kind.CLUSTER, "*", (Action.GET,))
TOPICS = sorted(
    ["%DLQ%shop", "%RETRY%shop", "%RETRY%shop-2", "TBW102", "bills", "orders", "orders-x"]
)


def user(*rules, secret="s", until_ms=0, is_super=False):
    return KnownUser(((secret, until_ms),), is_super, tuple(make_rule(*rule) for rule in rules))


def readers(**groups):
    made = UserDirectory()
    for name, users in groups.items():
        made.registered(name, has_users=True, leads=True)
        if users is not None:
            made.put(name, users, leads=True)
    return made


def authenticate(made, name="ann", secret="s", source=HERE, now_ms=0):
    return made.principal(name, source, lambda known: known == secret, now_ms)


class TestTopics:
    @pytest.mark.parametrize(
        ("rules", "seen"),
        [
            ([], []),
            ([("Topic:orders", ["Pub"])], ["orders"]),
            ([("Topic:orders*", ["Sub"])], ["orders", "orders-x"]),
            ([("Group:shop", ["Sub"])], ["%DLQ%shop", "%RETRY%shop"]),
            ([("Topic:*", ["Create"])], ["TBW102", "bills", "orders", "orders-x"]),
            ([("*", ["Get"])], TOPICS),
            ([("Cluster:*", ["Get"])], TOPICS),
            ([("Topic:orders*", ["Pub"], ["192.168.0.0/16"])], []),
        ],
    )
    def test_a_topic_list_contains_only_permitted_topics(self, rules, seen):
        principal = authenticate(readers(a={"ann": user(*rules)}))
        assert list(principal.topics("a", TOPICS)) == seen
        assert [
            topic for topic in TOPICS if principal.has_permission(topic) and topic != "TBW102"
        ] == [topic for topic in seen if topic != "TBW102"]

    def test_a_denied_topic_is_hidden_unless_another_permission_remains(self):
        denied = make_rule("Topic:orders", ["All"], allow=False)
        partly = make_rule("Topic:orders-x", ["Pub"], allow=False)
        known = KnownUser((("s", 0),), False, (make_rule("Topic:*", ["All"]), denied, partly))
        assert list(authenticate(readers(a={"ann": known})).topics("a", TOPICS)) == [
            "TBW102",
            "bills",
            "orders-x",
        ]

    def test_the_list_fast_path_matches_per_topic_checks(self):
        chance = random.Random(7)
        names = sorted({"".join(chance.choices("ab%", k=chance.randint(1, 4))) for _ in range(60)})
        names += [f"%RETRY%{name}" for name in names]
        names.sort()
        for _ in range(200):
            rules = tuple(
                make_rule(
                    chance.choice(["Topic:", "Group:"])
                    + chance.choice([*names[:20], "a*", "b*", "*"]),
                    chance.sample([*Action], 2),
                    chance.choice([[], [HERE], ["1.1.1.1"]]),
                    allow=chance.random() < 0.6,
                )
                for _ in range(chance.randint(0, 6))
            )
            known = KnownUser((("s", 0),), False, rules)
            principal = authenticate(readers(a={"ann": known}))
            assert list(principal.topics("a", names)) == [
                n for n in names if known.sees(n, HERE)
            ], rules

    def test_all_users_can_resolve_the_names_that_clients_need(self):
        principal = authenticate(readers(a={"ann": user()}))
        for topic in ("TBW102", "RMQ_SYS_TRACE_TOPIC", "a", "C", "C_REPLY_TOPIC"):
            assert principal.sees("a", "C", topic)
            assert not authenticate(readers(a={"ann": user()}), name="").sees("a", "C", topic)
        assert not principal.sees("a", "C", "orders")


class TestAuthentication:
    def test_a_wrong_or_expired_secret_does_not_authenticate(self):
        made = readers(a={"ann": user(("*", ["All"]), until_ms=1000)})
        assert authenticate(made, now_ms=999).is_user
        assert authenticate(made, now_ms=999).until_ms == 1000
        assert not authenticate(made, now_ms=1000).is_user
        assert not authenticate(made, secret="x").is_user
        assert not authenticate(made, name="ben").is_user

    def test_a_broker_group_is_hidden_from_a_user_it_deleted(self):
        rule = ("*", ["All"])
        principal = authenticate(readers(a={"ann": user(rule)}, b={}))
        assert principal.sees("a", "C", "orders")
        assert not principal.sees("b", "C", "orders")
        assert not principal.may(SEE)  # nameserver data requires the permission in all groups
        assert authenticate(readers(a={"ann": user(rule)}, b={"ann": user(rule)})).may(SEE)

    def test_a_broker_group_is_hidden_until_its_users_are_known(self):
        principal = authenticate(readers(a=None))
        assert not principal.sees("a", "C", "TBW102")
        assert principal.topics("a", TOPICS) == ()

    def test_broker_groups_of_old_versions_or_without_users_are_public(self):
        made = UserDirectory()
        assert made.registered("old", has_users=None, leads=True) is None
        assert made.registered("open", has_users=False, leads=True) is None
        nobody = authenticate(made, name="")
        assert nobody.is_user
        assert nobody.sees("old", "C", "orders")
        assert nobody.topics("open", TOPICS) == TOPICS
        assert not nobody.may(SEE)

    def test_only_the_leader_can_turn_authentication_off(self):
        made = readers(a={"ann": user()})
        made.registered("a", has_users=False, leads=False)
        assert not authenticate(made, name="").is_user
        made.registered("a", has_users=False, leads=True)
        assert authenticate(made, name="").is_user


class TestUserSync:
    def test_any_replica_seeds_the_users_and_only_the_leader_updates_them(self):
        made = UserDirectory()
        assert made.registered("a", has_users=True, leads=False) is False
        made.put("a", {"ann": user()}, leads=False)
        assert made.registered("a", has_users=True, leads=False) is True
        made.put("a", {}, leads=False)
        assert authenticate(made).is_user
        made.put("a", {}, leads=True)
        assert not authenticate(made).is_user

    def test_followers_update_the_users_if_the_leader_is_an_old_version(self):
        made = readers(a={"ann": user()})
        made.registered("a", has_users=None, leads=True)
        assert made.registered("a", has_users=True, leads=False) is False
        made.put("a", {}, leads=False)
        assert not authenticate(made).is_user

    def test_users_of_a_removed_broker_group_are_dropped(self):
        made = readers(a={"ann": user()}, b={})
        version = made.version
        made.keep_only(["b"])
        assert made.version > version
        assert made.registered("a", has_users=True, leads=False) is False


def test_every_request_declares_a_permission():
    processor = NameserverHandlers(RouteTable(), ManualClock())
    assert {*processor._handlers} == {*REQUIREMENTS}
