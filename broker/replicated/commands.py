"""Encoding and decoding of the state machine's commands.

The first byte of a command is its type, and the second is the version of its layout. A msgpack
array of the record's fields follows; newer versions may append fields. Commands with messages or
timers have their own layouts: see `messages_command`, `attached_commands` and `timer_commands`.

Only a leader writes commands, so an undecodable command is a broken invariant. It is never skipped,
because the replicas would diverge.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

import msgspec

from broker.replicated import (
    bindings,
    catalog_commands,
    dedup_table,
    fence,
    filter_table,
    forced_switch,
    group_clock,
    id_covers,
    lite_commands,
    live_settings,
    metadata_commands,
    offset_resets,
    pending_outputs,
    pop_commands,
    pop_discards,
    pop_leases,
    pop_stocks,
    pop_table,
    queue_locks,
    request_modes,
    topic_groups,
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
    metadata_commands.DeleteQueue: CommandType.DELETE_QUEUE,
    metadata_commands.CommitOffsets: CommandType.COMMIT_OFFSETS,
    topic_groups.ChangeTopicGroups: CommandType.CHANGE_TOPIC_GROUPS,
    topic_groups.ReleaseTopic: CommandType.RELEASE_TOPIC,
    filter_table.PutFilters: CommandType.PUT_FILTERS,
    metadata_commands.TrimQueues: CommandType.TRIM_QUEUES,
    metadata_commands.TrimLog: CommandType.TRIM_LOG,
    metadata_commands.CheckDigest: CommandType.DIGEST,
    metadata_commands.RaiseLevel: CommandType.RAISE_LEVEL,
    queue_locks.LockQueues: CommandType.LOCK_QUEUES,
    queue_locks.UnlockQueues: CommandType.UNLOCK_QUEUES,
    transaction_table.EndTransactions: CommandType.END_HALF_MESSAGES,
    transaction_table.ChecksSent: CommandType.CHECKS_SENT,
    transaction_table.KeepHalfMessages: CommandType.PRESERVE_HALF_MESSAGES,
    group_clock.TimeSeen: CommandType.TIME_SEEN,
    offset_resets.ResetOffsets: CommandType.RESET_OFFSETS,
    offset_resets.ResetsFollowed: CommandType.RESETS_FOLLOWED,
    live_settings.PutSettings: CommandType.PUT_SETTINGS,
    users.ChangeAccess: CommandType.CHANGE_ACCESS,
    fence.SetFenced: CommandType.SET_FENCED,
    fence.SetRetired: CommandType.SET_RETIRED,
    forced_switch.RewindConsumers: CommandType.REWIND_CONSUMERS,
    forced_switch.TrustOffsets: CommandType.TRUST_OFFSETS,
    catalog_commands.UpdateCatalog: CommandType.UPDATE_CATALOG,
    pop_commands.PopMessages: CommandType.POP_MESSAGES,
    pop_commands.PopBatch: CommandType.POP_BATCH,
    pop_stocks.EndStocks: CommandType.END_STOCKS,
    pop_discards.DiscardJobs: CommandType.DISCARD_JOBS,
    pop_table.SweepRetries: CommandType.SWEEP_RETRIES,
    pop_commands.AckMessages: CommandType.ACK_MESSAGES,
    pop_commands.ChangeVisibility: CommandType.CHANGE_VISIBILITY,
    request_modes.SetRequestMode: CommandType.SET_REQUEST_MODE,
    pop_leases.RenewLeases: CommandType.LEASE_RUNS,
    pop_leases.EndLeases: CommandType.END_LEASES,
    bindings.ChangeBindings: CommandType.CHANGE_BINDINGS,
    id_covers.PutCovers: CommandType.PUT_DEDUP_COVERS,
    dedup_table.PutIds: CommandType.PUT_DEDUP_IDS,
    dedup_table.MoveIds: CommandType.MOVE_DEDUP_IDS,
    dedup_table.ExpireIds: CommandType.EXPIRE_DEDUP_IDS,
    dedup_table.AddPeers: CommandType.ADD_DEDUP_PEERS,
    dedup_table.RemovePeer: CommandType.REMOVE_DEDUP_PEER,
    lite_commands.PopLite: CommandType.POP_LITE,
    lite_commands.PopLiteBatch: CommandType.POP_LITE_BATCH,
    lite_commands.ChangeSubscriptions: CommandType.CHANGE_LITE_SUBSCRIPTIONS,
    lite_commands.SweepLite: CommandType.SWEEP_LITE,
    pending_outputs.CompleteInput: CommandType.COMPLETE_INPUT,
    pending_outputs.OutputsForwarded: CommandType.OUTPUTS_FORWARDED,
}
_DECODERS: Final[dict[int, msgspec.msgpack.Decoder[Any]]] = {
    type_: msgspec.msgpack.Decoder(record) for record, type_ in _RECORDS.items()
}
_encoder = msgspec.msgpack.Encoder()


def encode_entry(command: msgspec.Struct) -> bytes:
    """Encode a command record as the body of a log entry."""
    return bytes((_RECORDS[type(command)], VERSION)) + _encoder.encode(command)


def decode_entry(body: bytes | bytearray | memoryview) -> Any:
    """Decode the body of a log entry into a command record.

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
    """Encode a PUT_TOPIC command. `config.topic_id` is ignored when it is applied.

    Raises:
        InvalidParameterError: The name is empty or longer than 255 bytes.
    """
    _check_name("topic", config.name)
    return encode_entry(metadata_commands.PutTopic(config, only_create))


def encode_delete_topic(
    name: str, wall_ms: int = 0, *, is_pinned: bool = False, if_end: int | None = None
) -> bytes:
    """Encode a DELETE_TOPIC command. With a name alone, it is byte for byte an older leader's."""
    _check_name("topic", name)
    if not (wall_ms or is_pinned) and if_end is None:
        return bytes((CommandType.DELETE_TOPIC, VERSION)) + _encoder.encode([name])
    return encode_entry(metadata_commands.DeleteTopic(name, wall_ms, is_pinned, if_end))


def encode_put_group(config: GroupConfig, *, only_create: bool = False) -> bytes:
    """Encode a PUT_GROUP command."""
    _check_name("group", config.name)
    return encode_entry(metadata_commands.PutGroup(config, only_create))


def encode_delete_group(name: str, *, delete_offsets: bool = True) -> bytes:
    """Encode a DELETE_GROUP command."""
    _check_name("group", name)
    return encode_entry(metadata_commands.DeleteGroup(name, delete_offsets))


def encode_commit_offsets(
    offsets: Iterable[ConsumerOffset | tuple[str, str, int, int]],
) -> bytes:
    """Encode a COMMIT_OFFSETS command.

    Args:
        offsets: 1 to 10,000 tuples of (consumer group, topic, queue ID, queue offset).

    Raises:
        InvalidParameterError: A name, a number or the count is out of range.
    """
    items = [ConsumerOffset(*item) for item in offsets]
    if not 0 < len(items) <= OFFSETS_PER_COMMAND_MAX:
        raise InvalidParameterError(
            f"the command has {len(items)} consumer offsets; 1 to {OFFSETS_PER_COMMAND_MAX} allowed"
        )
    for group, topic, queue_id, queue_offset in items:
        _check_name("group", group)
        _check_name("topic", topic)
        if not 0 <= queue_id <= QUEUE_ID_MAX:
            raise InvalidParameterError(
                f"queue id {queue_id} is out of range: expected 0 to {QUEUE_ID_MAX}"
            )
        if not 0 <= queue_offset <= QUEUE_OFFSET_MAX:
            raise InvalidParameterError(
                f"queue offset {queue_offset} is out of range: expected 0 to {QUEUE_OFFSET_MAX}"
            )
    return encode_entry(metadata_commands.CommitOffsets([*items]))


def encode_trim_queues(minimums: Sequence[tuple[int, int, int]]) -> bytes:
    """Encode a TRIM_QUEUES command from (topic ID, queue ID, minimum offset) tuples."""
    return encode_entry(metadata_commands.TrimQueues(list(minimums)))


def encode_trim_log(physical_offset: int) -> bytes:
    """Encode a TRIM_LOG command."""
    return encode_entry(metadata_commands.TrimLog(physical_offset))


def encode_digest(index: int, digest: bytes) -> bytes:
    """Encode a DIGEST command."""
    return encode_entry(metadata_commands.CheckDigest(index, digest))


def encode_raise_level(level: int) -> bytes:
    """Encode a RAISE_LEVEL command."""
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
