"""The stored form of teams. No I/O.

Rows in `access`: "t" + name -> msgpack `Team`. They require `Level.DATA_IN_LOG`, because an older
leader would not enforce the quotas.
"""

from __future__ import annotations

from typing import Final

import msgspec

from dledger.teams import Team
from store.state.feature_tables import ACCESS, RowReader

TEAM_PREFIX: Final = b"t"
decode_team = msgspec.msgpack.Decoder(Team).decode


def team_row(name: str, team: Team | None) -> tuple[bytes, bytes]:
    """Return the row that stores a team, or that deletes it if `team` is None."""
    return TEAM_PREFIX + name.encode(), b"" if team is None else msgspec.msgpack.encode(team)


def read_teams(rows: RowReader) -> list[Team]:
    """Return all teams, sorted by name."""
    return [decode_team(value) for _, value in rows.scan(ACCESS, TEAM_PREFIX)]
