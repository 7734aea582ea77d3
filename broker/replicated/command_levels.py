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
    CommandType.MESSAGES: Level.BASE,
    CommandType.PUT_TOPIC: Level.BASE,
    CommandType.DELETE_TOPIC: Level.BASE,
    CommandType.PUT_GROUP: Level.BASE,
    CommandType.DELETE_GROUP: Level.BASE,
    CommandType.DELETE_QUEUE: Level.GROUP_FILTERS,
    CommandType.COMMIT_OFFSETS: Level.BASE,
    CommandType.DELIVER_TIMERS: Level.BASE,
    CommandType.CANCEL_TIMERS: Level.BASE,
    CommandType.LOCK_QUEUES: Level.BASE,
    CommandType.UNLOCK_QUEUES: Level.BASE,
    CommandType.MESSAGES_WITH_COMMANDS: Level.BASE,
    CommandType.END_HALF_MESSAGES: Level.BASE,
    CommandType.CHECKS_SENT: Level.BASE,
    CommandType.RESET_OFFSETS: Level.BASE,
    CommandType.RESETS_FOLLOWED: Level.BASE,
    CommandType.TRIM_QUEUES: Level.BASE,
    CommandType.TRIM_LOG: Level.BASE,
    CommandType.DIGEST: Level.BASE,
    CommandType.RAISE_LEVEL: Level.BASE,  # proposed only if all replicas know it
    CommandType.POP_MESSAGES: Level.BASE,
    CommandType.ACK_MESSAGES: Level.BASE,
    CommandType.CHANGE_VISIBILITY: Level.BASE,
    CommandType.SET_REQUEST_MODE: Level.BASE,
    CommandType.PUT_SETTINGS: Level.BASE,
    CommandType.PRESERVE_HALF_MESSAGES: Level.USERS,
    CommandType.LEASE_RUNS: Level.USERS,
    CommandType.END_LEASES: Level.USERS,
    CommandType.CHANGE_ACCESS: Level.USERS,
    CommandType.TIME_SEEN: Level.GROUP_CLOCK,
    CommandType.MOVE_MESSAGES: Level.TOPIC_POLICIES,
    CommandType.CHANGE_BINDINGS: Level.TOPIC_POLICIES,
    CommandType.PUT_DEDUP_IDS: Level.TOPIC_POLICIES,
    CommandType.EXPIRE_DEDUP_IDS: Level.TOPIC_POLICIES,
    CommandType.ADD_DEDUP_PEERS: Level.TOPIC_POLICIES,
    CommandType.REMOVE_DEDUP_PEER: Level.TOPIC_POLICIES,
    CommandType.POP_LITE: Level.TOPIC_POLICIES,
    CommandType.CHANGE_LITE_SUBSCRIPTIONS: Level.TOPIC_POLICIES,
    CommandType.SWEEP_LITE: Level.TOPIC_POLICIES,
    CommandType.CHANGE_TOPIC_GROUPS: Level.DATA_IN_LOG,
    CommandType.RELEASE_TOPIC: Level.DATA_IN_LOG,
    CommandType.MOVE_TIMERS: Level.DATA_IN_LOG,
    CommandType.MOVE_DEDUP_IDS: Level.DATA_IN_LOG,
    CommandType.COMPLETE_INPUT: Level.DATA_IN_LOG,
    CommandType.OUTPUTS_FORWARDED: Level.DATA_IN_LOG,
    CommandType.POP_LITE_BATCH: Level.DATA_IN_LOG,
    CommandType.POP_BATCH: Level.DATA_IN_LOG,
    CommandType.SET_FENCED: Level.DATA_IN_LOG,
    CommandType.SET_RETIRED: Level.DATA_IN_LOG,
    CommandType.REWIND_CONSUMERS: Level.DATA_IN_LOG,
    CommandType.TRUST_OFFSETS: Level.DATA_IN_LOG,
    CommandType.PUT_FILTERS: Level.GROUP_FILTERS,
    CommandType.END_STOCKS: Level.GROUP_FILTERS,
    CommandType.DISCARD_JOBS: Level.GROUP_FILTERS,
    CommandType.SWEEP_RETRIES: Level.GROUP_FILTERS,
    CommandType.UPDATE_CATALOG: Level.GROUP_FILTERS,
    CommandType.PUT_DEDUP_COVERS: Level.GROUP_FILTERS,
}
ATTACHED_LEVELS: Final[dict[int, Level]] = {
    AttachedKind.OPEN_HALF: Level.BASE,
    AttachedKind.END_HALF: Level.BASE,
    ATTACHED_ACK: Level.BASE,
    ATTACHED_IDS: Level.TOPIC_POLICIES,
    ATTACHED_OFFSET: Level.TOPIC_POLICIES,
    ATTACHED_FINAL_ACK: Level.DATA_IN_LOG,
    ATTACHED_PIECE: Level.DATA_IN_LOG,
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
