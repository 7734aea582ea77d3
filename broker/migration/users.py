"""Handler for COPY_USERS, which sends this broker group's users to another one.

The operator's own user may not exist in the target yet, so the source's leader logs in there as the
cluster's own user. Secrets stay encrypted. `broker.admin.users` receives them.
"""

from __future__ import annotations

from typing import Final

from broker.access.permissions import UPDATE, checks, on_cluster
from broker.access.users import read_rules, read_users
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.other_groups import OtherGroups
from dledger.codes import RequestCode as Code
from dledger.remoting.bodies.migration import CopyUsers, decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

USERS_PER_REQUEST: Final = 100


class UserCopyHandlers:
    """Handler that copies users and their rules to another broker group."""

    def __init__(self, context: BrokerContext, others: OtherGroups) -> None:
        self._context = context
        self._others = others

    @handles(
        Code.COPY_USERS,
        at=HandledBy.LEADER,
        requires=[on_cluster(UPDATE), checks("a super user")],
    )
    async def copy(self, connection: Connection, command: Command) -> None:
        """Create the users that the target lacks, and respond with their names. Idempotent.

        Durability: committed on a majority of the target before the response.
        """
        target = decode_body(command.body, CopyUsers).target
        if self._context.authorizer is not None:
            self._context.authorizer.require_grantable(command, (), is_super=True)
        await self._context.raft.read_barrier()
        rules = read_rules(self._context.store.rows)
        users = [
            (name, user, rules.get(name, ()))
            for name, user in read_users(self._context.store.rows).items()
        ]
        created: list[str] = []
        for start in range(0, len(users), USERS_PER_REQUEST):
            batch = users[start : start + USERS_PER_REQUEST]
            response = await self._others.call(target, Code.IMPORT_USERS, batch)
            created += decode_body(response, list[str])
        connection.reply(command, body=encode_body(created))
