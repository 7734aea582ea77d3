"""Extending topics while broker groups come and go."""

from unittest.mock import AsyncMock, Mock

import pytest

from cli.errors import CommandError, ExitCode
from cli.operations.extend import extend


async def test_a_broker_group_that_stops_meanwhile_is_named():
    listings = [Mock(brokers=dict.fromkeys(names, Mock())) for names in ("ab", "b")]
    migration = Mock(fenced=AsyncMock(return_value=set()))
    admin = Mock(cluster=AsyncMock(side_effect=listings), migration=lambda: migration)
    with pytest.raises(CommandError, match="broker group a has stopped") as raised:
        await extend(admin, "b")
    assert raised.value.exit_code is ExitCode.UNKNOWN
