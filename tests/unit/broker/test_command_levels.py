"""Tests of the table of the feature levels that commands require."""

import pkgutil
from importlib import import_module
from types import SimpleNamespace

import pytest

from broker import replicated
from broker.append.appender import _PendingBatch
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.command_levels import ATTACHED_LEVELS, COMMAND_LEVELS, check_proposal
from broker.replicated.command_types import CommandType
from broker.replicated.feature_levels import Level, LevelTooLowError
from broker.replicated.move_command import MoveBuilder
from broker.replicated.pending_outputs import ATTACHED_PIECE
from broker.replicated.timer_commands import TimerMoveBuilder
from broker.replicated.transaction_table import AttachedKind


def test_every_command_and_attached_command_has_a_level():
    assert COMMAND_LEVELS.keys() == set(CommandType)
    kinds = {
        value
        for module in pkgutil.iter_modules(replicated.__path__)
        for name, value in vars(import_module(f"broker.replicated.{module.name}")).items()
        if name.startswith("ATTACHED_") and isinstance(value, int) and value < 256
    }
    assert ATTACHED_LEVELS.keys() == kinds | set(AttachedKind)


def batch_with(kind):
    batch = _PendingBatch(None, None)
    batch.attachments.append((AttachedCommand(kind, b""), None, 1))
    return batch


@pytest.mark.parametrize(
    ("command", "needed"),
    [
        (bytes([CommandType.RELEASE_TOPIC, 1]), Level.DATA_IN_LOG),
        (MoveBuilder(), Level.TOPIC_POLICIES),
        (TimerMoveBuilder(), Level.DATA_IN_LOG),
        (batch_with(ATTACHED_PIECE), Level.DATA_IN_LOG),
    ],
)
def test_a_command_is_refused_below_its_level(command, needed):
    check_proposal(SimpleNamespace(level=needed), command)
    with pytest.raises(LevelTooLowError, match=f"requires feature level {needed:d}"):
        check_proposal(SimpleNamespace(level=needed - 1), command)
