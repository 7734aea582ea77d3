"""Actions that grant and revoke permissions, as single rules or as roles."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from cli.acl_roles import ROLES, rules_of
from cli.shell_quoting import command_line
from cli.web.actions.base import Action, Field, Preview, Values
from cli.web.actions.users import get_user, to_users
from dledger.access.policies import Rule, make_rule
from dledger.client.admin.users import UserRule, checked_rule
from dledger.errors import InvalidParameterError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

_PERMISSIONS: Final = (
    ("Pub", "Pub: send"),
    ("Sub", "Sub: consume"),
    ("Get", "Get: see settings and progress"),
    ("Create", "Create"),
    ("Update", "Update"),
    ("Delete", "Delete"),
    ("List", "List"),
    ("All", "All of these"),
)
ACTIONS: Final = Field(name="actions", label="Rights", choices=_PERMISSIONS, kind="checks")


async def _current_rules(admin: AsyncAdmin, name: str, resource: str = "") -> list[Rule]:
    """Return a user's rules, optionally only those for `resource`."""
    rules = [checked_rule(rule) for rule in (await get_user(admin, name)).rules]
    return [rule for rule in rules if resource in ("", rule.resource)]


async def _defaults(admin: AsyncAdmin, values: Values) -> Values:
    """Return the existing rule for the resource as form values."""
    if not values.get("resource"):
        return {}
    held = await _current_rules(admin, values["name"], values["resource"])
    if not held:
        return {}
    ticked = {f"{ACTIONS.name}.{action}": "1" for action in held[0].actions}
    means = "allow" if held[0].allow else "deny"
    return {"sources": " ".join(held[0].sources), "means": means, **ticked}


def _rule(values: Values) -> Rule:
    sources = values.get("sources", "").replace(",", " ").split()
    is_allowed = values["means"] != "deny"
    return make_rule(values["resource"], ACTIONS.checked(values), sources, allow=is_allowed)


async def _preview_rule(admin: AsyncAdmin, values: Values) -> Preview:
    name, rule = values["name"], _rule(values)
    held = await _current_rules(admin, name, rule.resource)
    effects = [f"{name}: {rule}."]
    effects += [f"This rule ends: {old}." for old in held if old != rule]
    effects.append("It holds from the next request on, also for programs that run.")
    command = command_line(
        "acl grant", name, rule.resource, *rule.actions, from_=rule.sources, deny=not rule.allow
    )
    return Preview(effects=effects, command=command)


async def _set_rule(admin: AsyncAdmin, values: Values) -> str:
    rule = _rule(values)
    await admin.users().grant(values["name"], _given([rule]))
    return f"{values['name']}: {rule}"


async def _preview_role(admin: AsyncAdmin, values: Values) -> Preview:
    name, rules = values["name"], _of_role(values)
    await _current_rules(admin, name)
    effects = [f"{name}: {rule}." for rule in rules]
    effects.append("All other rules stay.")
    command = command_line("acl grant", name, role=values["role"], prefix=_prefix(values))
    return Preview(effects=effects, command=command)


def _of_role(values: Values) -> list[Rule]:
    return rules_of(values["role"], _prefix(values) or None)


def _prefix(values: Values) -> str:
    """Return the role's name prefix, or "" if the role applies to the whole cluster."""
    role = ROLES.get(values["role"])
    if role is None or not role.under:
        return ""
    if not values.get("prefix"):
        raise InvalidParameterError("enter a name prefix, or * for all names")
    return values["prefix"]


async def _give_role(admin: AsyncAdmin, values: Values) -> str:
    await admin.users().add(values["name"], _given(_of_role(values)))
    return f"{values['name']} is {values['role']} from now on"


async def _preview_revoke(admin: AsyncAdmin, values: Values) -> Preview:
    name, resource = values["name"], values["resource"]
    held = await _current_rules(admin, name, resource)
    effects = [f"This rule of {name} ends: {rule}." for rule in held]
    command = command_line("acl revoke", name, resource)
    return Preview(effects=effects or ["There is no such rule."], command=command)


async def _revoke(admin: AsyncAdmin, values: Values) -> str:
    await admin.users().revoke(values["name"], values["resource"])
    return f"{values['name']} has no rule on {values['resource']} any more"


def _given(rules: Sequence[Rule]) -> list[UserRule]:
    return [
        UserRule(resource=r.resource, actions=r.actions, sources=r.sources, allow=r.allow)
        for r in rules
    ]


RULE: Final = Action(
    title="Set a rule for {name}",
    verb="Set the rule",
    given=("name",),
    inputs=(
        Field(name="resource", label="Resource", hint="Topic:orders, Group:shop-*, Cluster:*, *"),
        ACTIONS,
        Field(
            name="means",
            label="These rights are",
            choices=(
                ("allow", "allowed"),
                ("deny", "forbidden, unless a more specific rule allows them"),
            ),
        ),
        Field(
            name="sources",
            label="Only from these addresses",
            is_optional=True,
            hint="10.0.0.0/8 192.168.1.7",
        ),
    ),
    defaults=_defaults,
    preview=_preview_rule,
    apply=_set_rule,
    back=to_users,
)
ROLE: Final = Action(
    title="Grant a role to {name}",
    verb="Grant the role",
    given=("name",),
    inputs=(
        Field(
            name="role",
            label="Role",
            choices=tuple((name, f"{name}: {role.task}") for name, role in ROLES.items()),
        ),
        Field(
            name="prefix",
            label="Name prefix; * for all names",
            is_optional=True,
            hint="orders-",
        ),
    ),
    preview=_preview_role,
    apply=_give_role,
    back=to_users,
)
REVOKE: Final = Action(
    title="Revoke a rule of {name}",
    verb="Revoke",
    given=("name", "resource"),
    preview=_preview_revoke,
    apply=_revoke,
    back=to_users,
)
