"""Settings that UPDATE_BROKER_CONFIG can change while the broker runs.

A replica-scoped setting is changed in memory and lasts until the replica stops. A group-scoped
setting is replicated: it applies to every replica, survives failover and restarts, and overrides
`broker.toml` until it is set to `default`.

A settings file is easily lost or replaced, and falling back to the default retention would then
delete messages. The leader therefore records a longer retention from its file. The record applies
to each replica whose file omits the setting.

Row in `settings`: name -> value, both as text.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from enum import Enum
from types import MappingProxyType
from typing import Annotated, Final

import msgspec

from broker.config import RETENTION_HOURS_DEFAULT, BrokerConfig, Omitted
from dledger.config import change_config
from dledger.errors import ConfigError, InvalidParameterError
from store.state.feature_tables import SETTINGS, RowChanges, RowReader

logger = logging.getLogger(__name__)

DEFAULT: Final = "default"
_RETENTION: Final = "store.retention_hours"
_RECORDED_RETENTION: Final = "recorded.retention_hours"
_TEXT_MAX: Final = 255
_Text = Annotated[str, msgspec.Meta(min_length=1, max_length=_TEXT_MAX)]


class Scope(Enum):
    """Whether a setting changed at run time applies to one replica or the whole broker group."""

    REPLICA = "this replica, until it stops"
    GROUP = "the group, replicated"


# A setting can be listed here only if the code rereads it at every use.
CHANGEABLE: Final[Mapping[str, Scope]] = MappingProxyType(
    {
        "log_level": Scope.REPLICA,
        "store.retention_free_bytes": Scope.REPLICA,
        "limits.pull_bytes_max": Scope.REPLICA,
        "limits.pull_count_max": Scope.REPLICA,
        "auto_create_topics": Scope.GROUP,
        "auto_create_groups": Scope.GROUP,
        "default_queue_count": Scope.GROUP,
        "young_queue_bytes": Scope.GROUP,
        "limits.topics_max": Scope.GROUP,
        "limits.groups_max": Scope.GROUP,
        "limits.queue_count_max": Scope.GROUP,
        "limits.dedup_ids_max": Scope.GROUP,
        "store.retention_hours": Scope.GROUP,
        "store.retention_bytes": Scope.GROUP,
        "timers.recall_enable": Scope.GROUP,
    }
)


class PutSettings(msgspec.Struct, frozen=True, array_like=True):
    """Command that changes settings of the whole broker group. Result: the number changed.

    The value `default` removes an earlier change.
    """

    values: list[tuple[_Text, _Text]]


def apply_settings(rows: RowChanges, command: PutSettings) -> int:
    """Apply `PutSettings` and return the number of settings changed."""
    changed = 0
    for name, value in command.values:
        key = name.encode()
        stored = rows.get(SETTINGS, key)
        new = None if value == DEFAULT else value.encode()
        if stored == new:
            continue
        changed += 1
        if new is None:
            rows.delete(SETTINGS, key)
        else:
            rows.put(SETTINGS, key, new)
    return changed


def stored_settings(rows: RowReader) -> dict[str, str]:
    """Return the broker group's settings that were changed at run time."""
    stored = {key.decode(): value.decode() for key, value in rows.scan(SETTINGS, b"")}
    stored.pop(_RECORDED_RETENTION, None)
    return stored


class LiveSettings:
    """The effective settings: the file, overridden by replicated and then by local changes."""

    def __init__(self, base: BrokerConfig, rows: RowReader) -> None:
        self._base = base
        self._rows = rows
        self._local: dict[str, str] = {}

    def current(self) -> BrokerConfig:
        """Return the effective configuration."""
        return self.after({})

    def after(self, further: Mapping[str, str]) -> BrokerConfig:
        """Return the configuration that would be effective after validated changes."""
        config, stated = self._base, {**stored_settings(self._rows), **self._local, **further}
        changes = {name: value for name, value in stated.items() if value != DEFAULT}
        if isinstance(config.store.retention_hours, Omitted):
            changes.setdefault(_RETENTION, str(self._recorded_hours()))
        for name, value in changes.items():
            try:
                config = change_config(config, {name: value})
            except ConfigError as error:
                # Another version stored this value. Fall back to the file's value.
                logger.warning(
                    "ignoring an invalid setting that was changed at run time: reason=%s", error
                )
        return config

    def retention_to_record(self) -> PutSettings | None:
        """Return the command that records the file's retention, or None if nothing changes."""
        hours = self._base.store.retention_hours
        if isinstance(hours, Omitted):
            return None
        hours = max(hours, RETENTION_HOURS_DEFAULT)
        if hours == self._recorded_hours():
            return None
        return PutSettings([(_RECORDED_RETENTION, str(hours))])

    def _recorded_hours(self) -> float:
        recorded = self._rows.get(SETTINGS, _RECORDED_RETENTION.encode())
        return RETENTION_HOURS_DEFAULT if recorded is None else float(recorded)

    def check(self, changes: Mapping[str, str]) -> Scope:
        """Validate a set of changes and return their common scope.

        Raises:
            InvalidParameterError: A setting is not changeable, a value is invalid, or the changes
                are empty or have different scopes.
        """
        scopes: set[Scope] = set()
        for name, value in changes.items():
            scope = CHANGEABLE.get(name)
            if scope is None:
                raise InvalidParameterError(
                    f"{name[:80]} cannot be changed while the broker runs; these can: "
                    f"{', '.join(CHANGEABLE)}"
                )
            if not 0 < len(value) <= _TEXT_MAX:
                raise InvalidParameterError(f"{name} must have 1 to {_TEXT_MAX} characters")
            scopes.add(scope)
        if len(scopes) != 1:
            text = "give at least one setting, and do not mix replica and broker group settings"
            raise InvalidParameterError(text)
        values = {name: value for name, value in changes.items() if value != DEFAULT}
        try:
            change_config(self.current(), values)
        except ConfigError as error:
            raise InvalidParameterError(str(error)) from error
        return scopes.pop()

    def set_local(self, changes: Mapping[str, str]) -> None:
        """Apply validated changes to replica-scoped settings."""
        for name, value in changes.items():
            if value == DEFAULT:
                self._local.pop(name, None)
            else:
                self._local[name] = value


def parse_properties(text: str) -> dict[str, str]:
    """Parse `name=value` lines in the Java properties format.

    Raises:
        InvalidParameterError: A line is malformed.
    """
    found: dict[str, str] = {}
    for line in text.splitlines():
        line = line.strip()
        if not line or line[0] in "#!":
            continue
        name, separator, value = line.partition("=")
        if not separator or not name.strip():
            raise InvalidParameterError(f"{line[:80]!r} is not name=value")
        found[name.strip()] = value.strip().replace("\\:", ":").replace("\\=", "=")
    return found
