"""The type byte at the start of each log entry."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

RAFT_TYPES_END: Final = 0x10  # lower types belong to Raft


class CommandType(IntEnum):
    """The first byte of a command. Each command is documented with its record class."""

    MESSAGES = 0x10
    PUT_TOPIC = 0x11
    DELETE_TOPIC = 0x12
    PUT_GROUP = 0x13
    DELETE_GROUP = 0x14
    COMMIT_OFFSETS = 0x15
    CHANGE_TOPIC_GROUPS = 0x16
    RELEASE_TOPIC = 0x17
    PUT_FILTERS = 0x18
    DELIVER_TIMERS = 0x20
    CANCEL_TIMERS = 0x21
    MOVE_TIMERS = 0x22
    LOCK_QUEUES = 0x30
    UNLOCK_QUEUES = 0x31
    MESSAGES_WITH_COMMANDS = 0x32
    END_HALF_MESSAGES = 0x33
    CHECKS_SENT = 0x34
    RESET_OFFSETS = 0x35
    RESETS_FOLLOWED = 0x36
    PRESERVE_HALF_MESSAGES = 0x37
    TIME_SEEN = 0x38
    TRIM_QUEUES = 0x40
    TRIM_LOG = 0x41
    DIGEST = 0x42
    RAISE_LEVEL = 0x43
    MOVE_MESSAGES = 0x44
    POP_MESSAGES = 0x50
    ACK_MESSAGES = 0x51
    CHANGE_VISIBILITY = 0x52
    SET_REQUEST_MODE = 0x53
    LEASE_RUNS = 0x54
    END_LEASES = 0x55
    CHANGE_BINDINGS = 0x56
    POP_BATCH = 0x57
    DELETE_QUEUE = 0x58
    END_STOCKS = 0x59
    DISCARD_JOBS = 0x5A
    SWEEP_RETRIES = 0x5B
    PUT_SETTINGS = 0x60
    CHANGE_ACCESS = 0x61
    SET_FENCED = 0x62
    SET_RETIRED = 0x63
    REWIND_CONSUMERS = 0x64
    TRUST_OFFSETS = 0x65
    UPDATE_CATALOG = 0x66
    PUT_DEDUP_IDS = 0x70
    EXPIRE_DEDUP_IDS = 0x71
    ADD_DEDUP_PEERS = 0x72
    REMOVE_DEDUP_PEER = 0x73
    MOVE_DEDUP_IDS = 0x74
    PUT_DEDUP_COVERS = 0x75
    POP_LITE = 0x80
    CHANGE_LITE_SUBSCRIPTIONS = 0x81
    SWEEP_LITE = 0x82
    POP_LITE_BATCH = 0x83
    COMPLETE_INPUT = 0x90
    OUTPUTS_FORWARDED = 0x91


# Entries that are synced before they count toward a majority, even with `store.flush = "async"`.
ALWAYS_SYNCED: Final = frozenset(
    {CommandType.UPDATE_CATALOG, CommandType.PUT_DEDUP_IDS, CommandType.PUT_DEDUP_COVERS}
)
