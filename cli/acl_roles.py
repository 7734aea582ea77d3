"""Roles: named sets of ACL rules for common tasks. No I/O.

Granting a role only adds its ordinary rules, which can then be listed, changed and revoked
individually.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from cli.errors import UsageError
from dledger.access.policies import Action, Kind, Rule, make_rule

_SEE: Final = (Action.GET,)
_MANAGE: Final = (Action.CREATE, Action.UPDATE, Action.DELETE, Action.GET)


@dataclass(frozen=True, kw_only=True)
class Role:
    """The permissions needed for one task.

    Attributes:
        task: A description for the help text.
        everywhere: Actions allowed on all resources of a kind.
        under: Actions allowed on resources whose names start with the given prefix.
    """

    task: str
    everywhere: tuple[tuple[Kind, tuple[Action, ...]], ...] = ()
    under: tuple[tuple[Kind, tuple[Action, ...]], ...] = ()

    def rules(self, prefix: str) -> list[Rule]:
        """Return the role's ACL rules for a name prefix."""
        return [
            *(make_rule(f"{kind}:*", actions) for kind, actions in self.everywhere),
            *(make_rule(f"{kind}:{prefix}*", actions) for kind, actions in self.under),
        ]


_SEE_ALL: Final = ((Kind.TOPIC, _SEE), (Kind.GROUP, _SEE))
ROLES: Final = {
    "monitor": Role(
        task="view everything except messages: status, doctor, topics, consumer groups, lag",
        everywhere=((Kind.CLUSTER, _SEE), *_SEE_ALL),
    ),
    "operator": Role(
        task="monitor, and manage replicas, leaders, settings and backups",
        everywhere=((Kind.CLUSTER, (Action.GET, Action.UPDATE)), *_SEE_ALL),
    ),
    "manager": Role(
        task="create, change, move and delete topics and consumer groups",
        under=((Kind.TOPIC, _MANAGE), (Kind.GROUP, _MANAGE)),
    ),
    "user-manager": Role(
        task="create users and grant them a subset of one's own permissions",
        under=((Kind.USER, _MANAGE),),
    ),
    "producer": Role(task="send to topics", under=((Kind.TOPIC, (Action.PUB,)),)),
    "consumer": Role(
        task="read topics with consumer groups",
        under=((Kind.TOPIC, (Action.SUB,)), (Kind.GROUP, (Action.SUB,))),
    ),
}


def rules_of(name: str, prefix: str | None) -> list[Rule]:
    """Return the rules of a role for a name prefix. The prefix `*` matches all names.

    Raises:
        UsageError: The role is unknown, or the prefix is missing or not allowed.
    """
    role = ROLES.get(name)
    if role is None:
        raise UsageError(f"{name!r} is not a role; choose from {', '.join(ROLES)}")
    if prefix is not None and not role.under:
        raise UsageError(f"{name} applies to the whole cluster: it takes no --prefix")
    if prefix is None and role.under:
        raise UsageError(f"{name} needs --prefix: the prefix of the resource names, or '*' for all")
    return role.rules((prefix or "").removesuffix("*"))
