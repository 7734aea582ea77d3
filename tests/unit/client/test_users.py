"""Tests that adding permissions preserves each broker group's existing rules."""

import asyncio

from dledger.client.admin.users import UserDescription, UserRule, Users
from dledger.client.cluster.session import ClientSession
from dledger.remoting.bodies.access import decode_acls


class Session(ClientSession):
    """A fake session with two broker groups; the newer one has no rules yet."""

    def __init__(self):
        self.granted = {}

    async def change_groups(self, change):
        return {group: await change(group) for group in ("a-new", "b-old")}

    async def call_leader(self, group, _code, _fields, body):
        [acl] = decode_acls(b"[" + body + b"]")
        [entry] = acl.policies[0].entries
        self.granted[group] = set(entry.actions)


def test_rules_are_merged_per_broker_group(monkeypatch):
    session = Session()
    users = Users(session)
    held = {"a-new": (), "b-old": (UserRule(resource="Topic:orders", actions=("Sub",)),)}

    async def of_group(group):
        user = UserDescription(name="ann", is_super=False, is_enabled=True, rules=held[group])
        return {"ann": user}

    monkeypatch.setattr(users, "_of_group", of_group)
    asyncio.run(users.add("ann", [UserRule(resource="Topic:orders", actions=("Pub",))]))
    assert session.granted == {"a-new": {"Pub"}, "b-old": {"Pub", "Sub"}}
