"""Roles: the rules that a task takes, under one name. Pure.

A role is nothing but these ordinary rules: what was given can be looked at, changed and taken back
one by one.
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
    """What somebody may do who has one task.

    Attributes:
        task: For people.
        everywhere: Actions on all resources of a kind.
        under: Actions on those whose names begin with a prefix.
    """

    task: str
    everywhere: tuple[tuple[Kind, tuple[Action, ...]], ...] = ()
    under: tuple[tuple[Kind, tuple[Action, ...]], ...] = ()

    def rules(self, prefix: str) -> list[Rule]:
        """Returns the rules that it stands for."""
        return [
            *(make_rule(f"{kind}:*", actions) for kind, actions in self.everywhere),
            *(make_rule(f"{kind}:{prefix}*", actions) for kind, actions in self.under),
        ]


_SEE_ALL: Final = ((Kind.TOPIC, _SEE), (Kind.GROUP, _SEE))
ROLES: Final = {
    "monitor": Role(
        task="see everything but messages: status, doctor, topics, groups, lags",
        everywhere=((Kind.CLUSTER, _SEE), *_SEE_ALL),
    ),
    "operator": Role(
        task="the same, and replicas, leaders, settings, backups",
        everywhere=((Kind.CLUSTER, (Action.GET, Action.UPDATE)), *_SEE_ALL),
    ),
    "manager": Role(
        task="make, change, move and delete topics and consumer groups",
        under=((Kind.TOPIC, _MANAGE), (Kind.GROUP, _MANAGE)),
    ),
    "user-manager": Role(
        task="make users, and give them what one may do oneself",
        under=((Kind.USER, _MANAGE),),
    ),
    "producer": Role(task="send to topics", under=((Kind.TOPIC, (Action.PUB,)),)),
    "consumer": Role(
        task="read topics with consumer groups",
        under=((Kind.TOPIC, (Action.SUB,)), (Kind.GROUP, (Action.SUB,))),
    ),
}


def rules_of(name: str, prefix: str | None) -> list[Rule]:
    """Returns the rules of a role for names that begin with a prefix; `*` is the empty one.

    Raises:
        UsageError: There is no such role, or it takes no prefix, or needs one.
    """
    role = ROLES.get(name)
    if role is None:
        raise UsageError(f"{name!r} is not a role; choose from {', '.join(ROLES)}")
    if prefix is not None and not role.under:
        raise UsageError(f"{name} is for the whole cluster: it takes no --prefix")
    if prefix is None and role.under:
        raise UsageError(f"{name} needs --prefix: what its names begin with, or '*' for all")
    return role.rules((prefix or "").removesuffix("*"))
