"""Derives the chart's rules for `settings` from the broker's configuration classes."""

import bisect
import dataclasses
import types
import typing
from typing import Any

from broker.config import BrokerConfig
from dledger.config import build_config, change_config, flatten_config
from dledger.errors import ConfigError
from dledger.units import example, units_of

# Each means `factor * smaller < larger + slack`. The broker has them only as code.
RELATIONS = [
    ("raft.heartbeat_ms", 3, "raft.election_timeout_min_ms", 0),
    ("raft.election_timeout_min_ms", 1, "raft.election_timeout_max_ms", 0),
    ("raft.election_timeout_min_ms", 1, "raft.check_quorum_ms", 0),
    ("timing.suspend_max_s", 1, "timing.idle_timeout_s", 0),
    ("default_queue_count", 1, "limits.queue_count_max", 1),
]
_BYTE = "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_IPV4 = rf"({_BYTE}\.){{3}}{_BYTE}"
_IPV6 = "[0-9A-Fa-f]*:[0-9A-Fa-f:.]+"
_PORT = "([0-5]?[0-9]{1,4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])"
_ADDRESS = {"pattern": rf"^({_IPV4}|\[{_IPV6}\]|[0-9._-]*[A-Za-z][A-Za-z0-9._-]*):{_PORT}$"}
_NETWORK = rf"^({_IPV4}(/([12]?[0-9]|3[0-2]))?|{_IPV6}(/([1-9]?[0-9]|1[01][0-9]|12[0-8]))?)$"
_FORMATS = {
    "shared_address": _ADDRESS,
    "grpc_advertised_address": _ADDRESS,
    "nameservers": {"items": {"type": "string", **_ADDRESS}, "minItems": 1, "uniqueItems": True},
    "balancers": {"items": {"type": "string", "pattern": _NETWORK}},
    "timers.delay_levels": {"pattern": "^ *([1-9][0-9]{0,8}[smhd]( +|$)){1,64}$"},
}
_JSON_TYPES = {int: ["integer", "string"], float: ["number", "string"], bool: ["boolean"]}
_LARGEST = 2**53  # Helm reads numbers as floats
_SMALLEST_FRACTION = 1e-9
_REPLICA = {"id": "a", "address": "a:1", "raft_address": "a:2"}
_DEFAULTS = build_config(
    BrokerConfig, {"replica_id": "a", "replicas": [_REPLICA], "data_directory": "/"}
)


def schema(kind: Any = BrokerConfig, key: str = "") -> dict[str, Any]:
    """Return the JSON schema of a section or a setting. Helm omits a value of null."""
    if dataclasses.is_dataclass(kind):
        found = {}
        for name, inner in typing.get_type_hints(kind).items():
            found[name] = schema(inner, f"{key}.{name}".lstrip("."))
            found |= {f"{name}.{at}": it for at, it in found[name].get("properties", {}).items()}
        return {"type": ["object", "null"], "additionalProperties": False, "properties": found}
    if isinstance(kind, types.UnionType):
        return schema(typing.get_args(kind)[0], key)
    if typing.get_origin(kind) is typing.Literal:
        return {"enum": [*typing.get_args(kind), None]}
    names = ["array"] if typing.get_origin(kind) is list else _JSON_TYPES.get(kind, ["string"])
    return {"type": [*names, "null"], **_FORMATS.get(key, {})}


def numbers() -> dict[str, Any]:
    """Return the ranges, units and relations of the numeric settings, for `_settings.tpl`."""
    kinds = {key: each.get("type", [""])[0] for key, each in schema()["properties"].items()}
    defaults = {
        key: float(text)
        for key, text in flatten_config(_DEFAULTS)
        if kinds[key] in ("integer", "number") and text != "None"
    }

    def is_refused(key: str, value: float) -> bool:
        """Return whether the broker refuses a value, unless a relation explains that."""
        values = {**defaults, key: value}
        if all(factor * values[a] < values[b] + slack for a, factor, b, slack in RELATIONS):
            try:
                change_config(_DEFAULTS, {key: str(value)})
            except ConfigError:
                return True
        return False

    def bound(key: str, step: int) -> int:
        values = range(int(defaults[key]), step * (_LARGEST + 1), step)
        return values[bisect.bisect(values, False, key=lambda value: is_refused(key, value)) - 1]

    def rule(key: str) -> dict[str, Any]:
        low, high, is_whole = bound(key, -1), bound(key, 1), kinds[key] == "integer"
        if low == 1 and not is_whole and not is_refused(key, _SMALLEST_FRACTION):
            low = _SMALLEST_FRACTION
        found = {"default": defaults[key], "low": low, "high": high, "isWhole": is_whole}
        return {**found, "example": example(key)}

    units = {example(key): units_of(key) for key in defaults}
    return {"rules": {key: rule(key) for key in defaults}, "units": units, "relations": RELATIONS}
