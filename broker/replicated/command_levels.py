"""The feature level that each command requires, and the check of proposals against it. No I/O.

A replica stops at a command that its version does not know, and again at every start. Proposers
check the level themselves, to fall back or to name the feature. This check is the last defence.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, Protocol, runtime_checkable

from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.attached_offsets import ATTACHED_OFFSET
from broker.replicated.command_types import CommandType
from broker.replicated.dedup_table import ATTACHED_IDS
from broker.replicated.feature_levels import NEWEST, Level, LevelTooLowError
from broker.replicated.messages_command import Part
from broker.replicated.move_command import MoveBuilder
from broker.replicated.pending_outputs import ATTACHED_PIECE
from broker.replicated.pop_commands import ATTACHED_ACK, ATTACHED_FINAL_ACK
from broker.replicated.timer_commands import TimerMoveBuilder
from broker.replicated.transaction_table import AttachedKind
from store.state.state_store import StateStore

COMMAND_LEVELS: Final[dict[int, Level]] = {
    CommandType.MESSAGES: Level.FIRST_RELEASE,
    CommandType.PUT_TOPIC: Level.FIRST_RELEASE,
    CommandType.DELETE_TOPIC: Level.FIRST_RELEASE,
    CommandType.PUT_GROUP: Level.FIRST_RELEASE,
    CommandType.DELETE_GROUP: Level.FIRST_RELEASE,
    CommandType.COMMIT_OFFSETS: Level.FIRST_RELEASE,
    CommandType.DELIVER_TIMERS: Level.FIRST_RELEASE,
    CommandType.CANCEL_TIMERS: Level.FIRST_RELEASE,
    CommandType.LOCK_QUEUES: Level.FIRST_RELEASE,
    CommandType.UNLOCK_QUEUES: Level.FIRST_RELEASE,
    CommandType.MESSAGES_WITH_COMMANDS: Level.FIRST_RELEASE,
    CommandType.END_HALF_MESSAGES: Level.FIRST_RELEASE,
    CommandType.CHECKS_SENT: Level.FIRST_RELEASE,
    CommandType.RESET_OFFSETS: Level.FIRST_RELEASE,
    CommandType.RESETS_FOLLOWED: Level.FIRST_RELEASE,
    CommandType.TRIM_QUEUES: Level.FIRST_RELEASE,
    CommandType.TRIM_LOG: Level.FIRST_RELEASE,
    CommandType.DIGEST: Level.FIRST_RELEASE,
    CommandType.RAISE_LEVEL: Level.FIRST_RELEASE,  # proposed only if all replicas know it
    CommandType.POP_MESSAGES: Level.FIRST_RELEASE,
    CommandType.ACK_MESSAGES: Level.FIRST_RELEASE,
    CommandType.CHANGE_VISIBILITY: Level.FIRST_RELEASE,
    CommandType.SET_REQUEST_MODE: Level.FIRST_RELEASE,
    CommandType.PUT_SETTINGS: Level.FIRST_RELEASE,
    CommandType.PRESERVE_HALF_MESSAGES: Level.SECOND_RELEASE,
    CommandType.LEASE_RUNS: Level.SECOND_RELEASE,
    CommandType.END_LEASES: Level.SECOND_RELEASE,
    CommandType.CHANGE_ACCESS: Level.SECOND_RELEASE,
    CommandType.TIME_SEEN: Level.THIRD_RELEASE,
    CommandType.MOVE_MESSAGES: Level.FOURTH_RELEASE,
    CommandType.CHANGE_BINDINGS: Level.FOURTH_RELEASE,
    CommandType.PUT_DEDUP_IDS: Level.FOURTH_RELEASE,
    CommandType.EXPIRE_DEDUP_IDS: Level.FOURTH_RELEASE,
    CommandType.ADD_DEDUP_PEERS: Level.FOURTH_RELEASE,
    CommandType.REMOVE_DEDUP_PEER: Level.FOURTH_RELEASE,
    CommandType.POP_LITE: Level.FOURTH_RELEASE,
    CommandType.CHANGE_LITE_SUBSCRIPTIONS: Level.FOURTH_RELEASE,
    CommandType.SWEEP_LITE: Level.FOURTH_RELEASE,
    CommandType.CHANGE_TOPIC_GROUPS: Level.FIFTH_RELEASE,
    CommandType.RELEASE_TOPIC: Level.FIFTH_RELEASE,
    CommandType.MOVE_TIMERS: Level.FIFTH_RELEASE,
    CommandType.MOVE_DEDUP_IDS: Level.FIFTH_RELEASE,
    CommandType.COMPLETE_INPUT: Level.FIFTH_RELEASE,
    CommandType.OUTPUTS_FORWARDED: Level.FIFTH_RELEASE,
    CommandType.SET_FENCED: Level.FIFTH_RELEASE,
}
ATTACHED_LEVELS: Final[dict[int, Level]] = {
    AttachedKind.OPEN_HALF: Level.FIRST_RELEASE,
    AttachedKind.END_HALF: Level.FIRST_RELEASE,
    ATTACHED_ACK: Level.FIRST_RELEASE,
    ATTACHED_IDS: Level.FOURTH_RELEASE,
    ATTACHED_OFFSET: Level.FOURTH_RELEASE,
    ATTACHED_FINAL_ACK: Level.FIFTH_RELEASE,
    ATTACHED_PIECE: Level.FIFTH_RELEASE,
}


@runtime_checkable
class _Batch(Protocol):
    """Messages that are encoded only when they are appended."""

    attachments: Sequence[tuple[AttachedCommand, Part, int]]


def check_proposal(store: StateStore, command: object) -> None:
    """Raise `LevelTooLowError` if a replica of the broker group may not know a command.

    Cost: one comparison per log entry at the newest level.
    """
    if (level := store.level) < NEWEST:
        for what, needed in _requirements(command):
            if needed > level:
                raise LevelTooLowError(what, needed, level)


def _requirements(command: object) -> Iterator[tuple[str, Level]]:
    if isinstance(command, bytes | bytearray | memoryview):
        yield _requirement(CommandType(command[0]))
    elif isinstance(command, MoveBuilder):
        yield _requirement(CommandType.MOVE_MESSAGES)
    elif isinstance(command, TimerMoveBuilder):
        yield _requirement(CommandType.MOVE_TIMERS)
    elif isinstance(command, _Batch):
        for kind in {attached.kind for attached, _, _ in command.attachments}:
            yield f"attached command {kind:#04x}", ATTACHED_LEVELS[kind]


def _requirement(type_: CommandType) -> tuple[str, Level]:
    return f"command {type_.name}", COMMAND_LEVELS[type_]
