"""The export of the messages that a forced switch has lost, for `dledger site recover`.

    DATA/exported-<time of the switch>/TOPIC.jsonl           the messages of a topic, in order
    DATA/exported-<time of the switch>/prepared/TOPIC.jsonl  those of open transactions
    DATA/exported-<time of the switch>/failed/TOPIC.jsonl    those for a single consumer group
    DATA/exported-<time of the switch>/INCOMPLETE            present if damaged entries were skipped
    DATA/exported-<time of the switch>/CHANGES               the lost administrative changes
    DATA/exported-<time of the switch>/SETTLED               see `export_files`

`dledger produce --format json` reads the lines too. Each has a deduplication id that is the same on
all replicas: the digest of the producer's id, or else one that derives from its place in the log.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import logging
import shutil
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from broker.sites.export_files import CHANGES, FAILED, INCOMPLETE, PREPARED
from broker.sites.lost_messages import LostMessage, LostMessages
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.errors import RemoteProtocolError
from dledger.message import Property, ReceivedMessage
from dledger.message.compression import BodyTooLargeError, decompress_body
from dledger.message.json_format import message_to_json
from dledger.runtime.private_files import make_folder, open_private
from store.durable_io import sync_directory, sync_file
from store.state.lmdb_env import store_errors

logger = logging.getLogger(__name__)

_PROGRESS_S: Final = 5.0
_STEM_MAX: Final = 255 - len(".jsonl")  # a retry or dead-letter topic can have 255 characters


def stamp_of(switched_ms: int) -> str:
    """Return the time of a forced switch in UTC, as it appears in the names of directories."""
    return time.strftime("%Y%m%d-%H%M%S", time.gmtime(switched_ms // 1000)) + (
        f".{switched_ms % 1000:03d}"
    )


def export_directory(data_directory: Path, switched_ms: int) -> Path:
    """Return the directory for the messages that a forced switch has lost."""
    return data_directory / f"exported-{stamp_of(switched_ms)}"


async def export(lost: LostMessages, directory: Path, now_ms: int) -> int:
    """Write the lost messages to a new directory, and return their number.

    Raises:
        StoreError: The log cannot be read, or the files cannot be written.

    Durability: synced on return. The directory appears only once it is complete.
    """
    loop, unfinished = asyncio.get_running_loop(), directory.with_name("exporting")
    count, report_at = 0, loop.time() + _PROGRESS_S
    with store_errors(unfinished), _scratch_folder(unfinished):
        for batch in lost.batches():
            _append(unfinished, batch, now_ms)
            count += len(batch)
            if loop.time() >= report_at:
                report_at = loop.time() + _PROGRESS_S
                logger.info("exporting the messages that a forced switch lost: count=%d", count)
            await asyncio.sleep(0)
        with open_private(unfinished / CHANGES, "wb") as file:
            file.write(msgspec.json.encode(lost.changes))
        if lost.damaged:
            with open_private(unfinished / INCOMPLETE, "w", encoding="utf-8") as file:
                file.writelines(f"log entry {index} is damaged\n" for index in sorted(lost.damaged))
        for path in sorted(unfinished.rglob("*")):
            _sync(path)
        sync_directory(unfinished)
        unfinished.rename(directory)
        sync_directory(directory.parent)
    return count


@contextmanager
def _scratch_folder(path: Path) -> Iterator[None]:
    """Create an empty folder, and delete what is left of it, since others may share the disk."""
    shutil.rmtree(path, ignore_errors=True)
    make_folder(path)
    try:
        yield
    finally:
        shutil.rmtree(path, ignore_errors=True)


def _append(directory: Path, batch: list[LostMessage], now_ms: int) -> None:
    lines: defaultdict[Path, list[str]] = defaultdict(list)
    for lost in batch:
        folder = directory / PREPARED if lost.is_prepared else directory
        if _is_for_one_group(lost.message):
            folder = directory / FAILED
        lines[folder / _file_name(lost.message.topic)].append(_line(lost, now_ms))
    for path, texts in lines.items():
        make_folder(path.parent)
        with open_private(path, "a", encoding="utf-8") as file:
            file.writelines(texts)


def _is_for_one_group(message: ReceivedMessage) -> bool:
    """Return whether a message is a retry, a dead letter, or a replayed one in a lite topic."""
    is_replayed = Property.ONLY_FOR_GROUP in message.properties
    return is_replayed or message.topic.startswith(GROUP_TOPIC_PREFIXES)


def _file_name(topic: str) -> str:
    """Return the name of a topic's file. A name that is too long for one ends with a digest."""
    if len(topic) > _STEM_MAX:
        digest = hashlib.blake2b(topic.encode(), digest_size=8).hexdigest()
        topic = f"{topic[: _STEM_MAX - len(digest) - 1]}.{digest}"
    return f"{topic}.jsonl"


def _line(lost: LostMessage, now_ms: int) -> str:
    message = lost.message
    fields = message_to_json(message)
    fields["dedup_id"] = lost.dedup_id or _dedup_id(message)
    if _is_too_large(message):  # `dledger produce` must not send these bytes as the body
        fields.pop("body", None)
        fields.pop("body_base64", None)
        fields["compressed_body_base64"] = base64.b64encode(message.body).decode()
    if message.flag:
        fields["flag"] = message.flag
    fields["consumed_by"] = lost.consumed_by
    if lost.due_ms:
        fields["properties"] = {**message.properties, Property.TIMER_OUT_MS: str(lost.due_ms)}
    if lost.due_ms > now_ms:
        fields["delay"] = (lost.due_ms - now_ms) / 1000
    return json.dumps(fields) + "\n"


def _is_too_large(message: ReceivedMessage) -> bool:
    """Return whether a body was left compressed because of its size, and not as a corrupt one."""
    try:
        decompress_body(message.body, message.sys_flag)
    except RemoteProtocolError as error:
        return isinstance(error, BodyTooLargeError)
    return False


def _dedup_id(message: ReceivedMessage) -> str:
    """Return an id that a message shares only with its half message.

    The message ID would not do: RocketMQ's clients keep it if a message object is sent again.
    """
    offset = max(message.prepared_transaction_offset, 0) or message.physical_offset
    text = f"{message.broker_name} {offset} {message.born_timestamp_ms} {message.unique_key}"
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=16).hexdigest()


def _sync(path: Path) -> None:
    if path.is_dir():
        sync_directory(path)
    else:
        with open_private(path, "ab") as file:
            sync_file(file.fileno())
