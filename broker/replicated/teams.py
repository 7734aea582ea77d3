"""The stored form of teams. No I/O.

Rows in `access`: "t" + name -> msgpack `Team`. They require `Level.DATA_IN_LOG`, because an older
leader would not enforce the quotas.
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker.replicated.users import ChangeAccess
from dledger.teams import Team
from store.state.feature_tables import ACCESS, RowReader

_PREFIX: Final = b"t"
_decode = msgspec.msgpack.Decoder(Team).decode


def put_team(name: str, team: Team | None) -> ChangeAccess:
    """Return the command that stores a team, or that deletes it if `team` is None."""
    value = b"" if team is None else msgspec.msgpack.encode(team)
    return ChangeAccess([(_PREFIX + name.encode(), value)])


def read_teams(rows: RowReader) -> list[Team]:
    """Return all teams, sorted by name."""
    return [_decode(value) for _, value in rows.scan(ACCESS, _PREFIX)]
