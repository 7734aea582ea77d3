"""How far a manager, who is not an administrator, may change attributes. No I/O.

A limit on sends or deliveries counts as an administrator's unless the topic or consumer group says
otherwise, so those of older versions are protected too. When a manager changes a limit, the
attribute NAME.ceiling keeps the administrator's value, or "none". Only an administrator changes it.

An attribute that holds capacity for a time has a fixed bound instead: `Attribute.manager_max`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Final

from dledger.attributes import (
    ATTRIBUTES,
    CEILINGS,
    QUOTA_BYTES,
    QUOTA_MESSAGES,
    RESERVE_HOURS,
    RETENTION_MS,
    value_of,
)

_NONE: Final = "none"
_HOUR_MS: Final = 3_600_000


def with_ceilings(
    before: Mapping[str, str], after: Mapping[str, str], *, is_administrator: bool
) -> dict[str, str]:
    """Return the attributes to store for a change."""
    stored = dict(after)
    for name, key in CEILINGS.items():
        if not is_administrator:
            stored[key] = _ceiling(before, name)
            if stored[key] == after.get(name, _NONE):
                del stored[key]
        elif before.get(name) != after.get(name) and before.get(key) == after.get(key):
            stored.pop(key, None)  # unless it came with the limit, as in a copy
    return stored


def excesses(
    before: Mapping[str, str], after: Mapping[str, str], retention_hours: float
) -> Iterator[str]:
    """Describe what only an administrator may do in a change. The retention is the cluster's."""
    for name in CEILINGS:
        ceiling = _ceiling(before, name)
        allowed = max(value_of(each, name, math.inf) for each in ({name: ceiling}, before))
        if value_of(after, name, math.inf) > allowed:
            yield f"remove {name} or raise it above {ceiling}"
    defaults = {RETENTION_MS: retention_hours * _HOUR_MS, RESERVE_HOURS: retention_hours}
    for name, attribute in ATTRIBUTES.items():
        if attribute.manager_max is not None:
            bound = int(
                max(attribute.manager_max, defaults.get(name, 0), value_of(before, name, 0))
            )
            if value_of(after, name, 0) > bound:
                yield f"raise {name} above {attribute.type.show(bound)}"


def imposed_rates(attributes: Mapping[str, str]) -> list[str]:
    """Return the rates that an administrator has limited."""
    names = QUOTA_MESSAGES, QUOTA_BYTES
    return [name for name in names if value_of({name: _ceiling(attributes, name)}, name)]


def _ceiling(attributes: Mapping[str, str], name: str) -> str:
    return attributes.get(CEILINGS[name], attributes.get(name, _NONE))
