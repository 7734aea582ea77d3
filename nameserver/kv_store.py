"""The nameserver's key-value configuration table and its JSON file."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Mapping
from pathlib import Path

from dledger.errors import (
    ConfigError,
    DiskFailureError,
    FlowControlError,
    InvalidParameterError,
    NotFoundError,
)
from dledger.runtime.private_files import make_private, write_atomic

logger = logging.getLogger(__name__)

ENTRIES_MAX = 100_000
NAME_LENGTH_MAX = 1024
VALUE_LENGTH_MAX = 64 * 1024


class KeyValueTable:
    """An in-memory table of strings, indexed by namespace and key."""

    def __init__(self, tables: Mapping[str, Mapping[str, str]] | None = None) -> None:
        self._tables = {name: dict(table) for name, table in (tables or {}).items() if table}
        self._count = sum(len(table) for table in self._tables.values())

    def __repr__(self) -> str:
        return f"<KeyValueTable namespaces={len(self._tables)} entries={self._count}>"

    def put(self, namespace: str, key: str, value: str) -> None:
        """Set a value.

        Raises:
            InvalidParameterError: The namespace or key is empty, or an argument is too long.
            FlowControlError: The table already has `ENTRIES_MAX` entries.
        """
        for name, text in (("namespace", namespace), ("key", key)):
            if not text or len(text) > NAME_LENGTH_MAX:
                raise InvalidParameterError(f"{name} must have 1 to {NAME_LENGTH_MAX} characters")
        if len(value) > VALUE_LENGTH_MAX:
            raise InvalidParameterError(f"value must have at most {VALUE_LENGTH_MAX} characters")
        is_new = key not in self._tables.get(namespace, {})
        if is_new and self._count >= ENTRIES_MAX:
            raise FlowControlError(
                "cannot add a key: the key-value table has reached its limit of "
                f"{ENTRIES_MAX} entries"
            )
        self._tables.setdefault(namespace, {})[key] = value
        self._count += is_new

    def get(self, namespace: str, key: str) -> str:
        """Return a value.

        Raises:
            NotFoundError: The key does not exist.
        """
        value = self._tables.get(namespace, {}).get(key)
        if value is None:
            raise NotFoundError(f"No config item, Namespace: {namespace} Key: {key}")
        return value

    def find(self, namespace: str, key: str) -> str | None:
        """Return a value, or `None`."""
        return self._tables.get(namespace, {}).get(key)

    def delete(self, namespace: str, key: str) -> bool:
        """Delete a value and return whether it existed."""
        table = self._tables.get(namespace, {})
        if table.pop(key, None) is None:
            return False
        self._count -= 1
        if not table:
            del self._tables[namespace]
        return True

    def namespace(self, namespace: str) -> dict[str, str]:
        """Return a copy of a namespace.

        Raises:
            NotFoundError: The namespace is empty.
        """
        table = self._tables.get(namespace)
        if not table:
            raise NotFoundError(f"No config item, Namespace: {namespace}")
        return dict(table)

    def tables(self) -> dict[str, dict[str, str]]:
        """Return a copy of all namespaces."""
        return {name: dict(table) for name, table in self._tables.items()}


FILE_BYTES_MAX = 64 * 1024 * 1024


class KeyValueFile:
    """The JSON file of a `KeyValueTable`, replaced atomically on each save."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def load(self) -> KeyValueTable:
        """Read the table, or return an empty table if the file does not exist.

        Raises:
            ConfigError: The file is unreadable or malformed.
        """
        make_private([self._path])
        try:
            with self._path.open("rb") as file:
                raw = file.read(FILE_BYTES_MAX + 1)
        except FileNotFoundError:
            return KeyValueTable()
        except OSError as error:
            rule = f"cannot be read: {error.strerror or error}"
            raise ConfigError("key-value file", str(self._path), rule) from error
        try:
            content = json.loads(raw) if len(raw) <= FILE_BYTES_MAX else None
        except ValueError:
            content = None
        if not _is_table(content):
            raise ConfigError(
                "key-value file",
                str(self._path),
                ("must be a JSON object that maps namespaces to objects of strings"),
            )
        return KeyValueTable(content)

    def save(self, table: KeyValueTable) -> None:
        """Replace the file with the content of `table`.

        Durability: synced on return.

        Raises:
            DiskFailureError: The write or the sync failed.
        """
        try:
            write_atomic(self._path, json.dumps(table.tables()).encode())
            directory = os.open(self._path.parent, os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)
        except OSError as error:
            raise DiskFailureError(f"cannot write {self._path}: {error}") from error


def _is_table(content: object) -> bool:
    return isinstance(content, dict) and all(
        isinstance(table, dict)
        and all(isinstance(key, str) and isinstance(value, str) for key, value in table.items())
        for table in content.values()
    )
