"""The commands of the broker's state machine, as they stand in the log.

A command's first byte is its type, the second the version of its layout. What follows is a msgpack
array of the fields of its record, which newer versions may extend at the end. Messages, alone or
with what rides with them, and timers have layouts of their own: `messages_command`, `riders` and
`timers_command`.

Only our own leader writes commands, so one that cannot be decoded is a broken invariant and never
skipped: skipping would let replicas differ.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from broker.replicated import (
    group_clock,
    live_settings,
    metadata_commands,
    offset_resets,
    pop_commands,
    pop_leases,
    queue_locks,
    request_modes,
    transaction_table,
    users,
)
from broker.replicated.command_types import CommandType
from broker.replicated.metadata_commands import NAME_BYTES_MAX, QUEUE_ID_MAX, QUEUE_OFFSET_MAX
from dledger.errors import InvalidParameterError, InvariantError
from dledger.model import GroupConfig, TopicConfig
from store.state.write_batch import ConsumerOffset

VERSION: Final = 1
OFFSETS_PER_COMMAND_MAX: Final = 10_000

_RECORDS: Final[dict[type[msgspec.Struct], CommandType]] = {
    metadata_commands.PutTopic: CommandType.PUT_TOPIC,
    metadata_commands.DeleteTopic: CommandType.DELETE_TOPIC,
    metadata_commands.PutGroup: CommandType.PUT_GROUP,
    metadata_commands.DeleteGroup: CommandType.DELETE_GROUP,
    metadata_commands.CommitOffsets: CommandType.COMMIT_OFFSETS,
    metadata_commands.TrimQueues: CommandType.TRIM_QUEUES,
    metadata_commands.TrimLog: CommandType.TRIM_LOG,
    metadata_commands.CheckDigest: CommandType.DIGEST,
    metadata_commands.RaiseLevel: CommandType.RAISE_LEVEL,
    queue_locks.LockQueues: CommandType.LOCK_QUEUES,
    queue_locks.UnlockQueues: CommandType.UNLOCK_QUEUES,
    transaction_table.EndHalves: CommandType.END_HALVES,
    transaction_table.ChecksSent: CommandType.CHECKS_SENT,
    transaction_table.KeepHalves: CommandType.KEEP_HALVES,
    group_clock.TimeSeen: CommandType.TIME_SEEN,
    offset_resets.ResetOffsets: CommandType.RESET_OFFSETS,
    offset_resets.ResetsFollowed: CommandType.RESETS_FOLLOWED,
    live_settings.PutSettings: CommandType.PUT_SETTINGS,
    users.ChangeAccess: CommandType.CHANGE_ACCESS,
    pop_commands.PopMessages: CommandType.POP_MESSAGES,
    pop_commands.AckMessages: CommandType.ACK_MESSAGES,
    pop_commands.ChangeVisibility: CommandType.CHANGE_VISIBILITY,
    request_modes.SetRequestMode: CommandType.SET_REQUEST_MODE,
    pop_leases.HoldRuns: CommandType.HOLD_RUNS,
    pop_leases.EndHolds: CommandType.END_HOLDS,
}
_DECODERS: Final[dict[int, msgspec.msgpack.Decoder[Any]]] = {
    type_: msgspec.msgpack.Decoder(record) for record, type_ in _RECORDS.items()
}
_encoder = msgspec.msgpack.Encoder()


def encode_entry(command: msgspec.Struct) -> bytes:
    """Returns a command as it stands in the log."""
    return bytes((_RECORDS[type(command)], VERSION)) + _encoder.encode(command)


def decode_entry(body: bytes | bytearray | memoryview) -> Any:
    """Returns the record of a command.

    Raises:
        InvariantError: The type or version is unknown, or the bytes are malformed.
    """
    decoder = _DECODERS.get(body[0]) if len(body) else None
    if decoder is None or len(body) < 2 or body[1] != VERSION:
        raise InvariantError(f"unknown command type or version {bytes(body[:2]).hex()!r}")
    try:
        return decoder.decode(memoryview(body)[2:])
    except msgspec.DecodeError as exc:
        raise InvariantError(f"malformed {CommandType(body[0]).name} command: {exc}") from exc


def encode_put_topic(config: TopicConfig, *, only_create: bool = False) -> bytes:
    """Returns a PUT_TOPIC command; the `topic_id` in `config` is ignored when it is applied.

    Raises:
        InvalidParameterError: The name is empty or longer than 255 bytes.
    """
    _check_name("topic", config.name)
    return encode_entry(metadata_commands.PutTopic(config, only_create))


def encode_delete_topic(name: str) -> bytes:
    """Returns a DELETE_TOPIC command."""
    _check_name("topic", name)
    return encode_entry(metadata_commands.DeleteTopic(name))


def encode_put_group(config: GroupConfig, *, only_create: bool = False) -> bytes:
    """Returns a PUT_GROUP command."""
    _check_name("group", config.name)
    return encode_entry(metadata_commands.PutGroup(config, only_create))


def encode_delete_group(name: str, *, delete_offsets: bool = True) -> bytes:
    """Returns a DELETE_GROUP command."""
    _check_name("group", name)
    return encode_entry(metadata_commands.DeleteGroup(name, delete_offsets))


def encode_commit_offsets(
    offsets: Iterable[ConsumerOffset | tuple[str, str, int, int]],
) -> bytes:
    """Returns a COMMIT_OFFSETS command.

    Args:
        offsets: (group, topic, queue id, queue offset), 1 to 10,000 of them.

    Raises:
        InvalidParameterError: A name, number or the count is out of range.
    """
    items = [ConsumerOffset(*item) for item in offsets]
    if not 0 < len(items) <= OFFSETS_PER_COMMAND_MAX:
        raise InvalidParameterError(
            f"{len(items)} consumer offsets in one command; 1 to {OFFSETS_PER_COMMAND_MAX} allowed"
        )
    for group, topic, queue_id, queue_offset in items:
        _check_name("group", group)
        _check_name("topic", topic)
        if not 0 <= queue_id <= QUEUE_ID_MAX:
            raise InvalidParameterError(f"queue id {queue_id} is out of range")
        if not 0 <= queue_offset <= QUEUE_OFFSET_MAX:
            raise InvalidParameterError(f"queue offset {queue_offset} is out of range")
    return encode_entry(metadata_commands.CommitOffsets([*items]))


def encode_trim_queues(minimums: Sequence[tuple[int, int, int]]) -> bytes:
    """Returns a TRIM_QUEUES command of (topic id, queue id, minimum)."""
    return encode_entry(metadata_commands.TrimQueues(list(minimums)))


def encode_trim_log(physical_offset: int) -> bytes:
    """Returns a TRIM_LOG command."""
    return encode_entry(metadata_commands.TrimLog(physical_offset))


def encode_digest(index: int, digest: bytes) -> bytes:
    """Returns a DIGEST command."""
    return encode_entry(metadata_commands.CheckDigest(index, digest))


def encode_raise_level(level: int) -> bytes:
    """Returns a RAISE_LEVEL command."""
    return encode_entry(metadata_commands.RaiseLevel(level))


def _check_name(what: str, name: str) -> None:
    try:
        size = len(name.encode())
    except UnicodeEncodeError:
        raise InvalidParameterError(f"{what} name {name!r} is not valid text") from None
    if not 0 < size <= NAME_BYTES_MAX:
        raise InvalidParameterError(
            f"{what} name of {size} bytes; 1 to {NAME_BYTES_MAX} bytes are allowed"
        )
