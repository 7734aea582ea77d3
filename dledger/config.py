"""Configuration loader. Precedence: defaults < TOML file < environment < overrides.

A component declares its configuration as a frozen, keyword-only dataclass. Fields may be `int`,
`float`, `bool`, `str`, `pathlib.Path`, enums, `Literal`s, `X | None`, `list[X]`, `tuple[X, ...]`,
`dict[str, X]` and nested dataclasses. `load_config` refuses unknown keys and suggests the closest
known name, so that a typo cannot silently select a default. Sizes and durations may have a unit,
such as "72h".

Each class validates its fields in `__post_init__` and raises `ConfigError`. The loader adds the
path, so that the error names `store.segment_bytes` instead of `segment_bytes`.
"""

from __future__ import annotations

import dataclasses
import difflib
import functools
import math
import os
import tomllib
import types
import typing
import unicodedata
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from pathlib import Path
from typing import Any

from dledger.errors import ConfigError
from dledger.runtime.text_files import decode_text
from dledger.units import example, parse_quantity

FILE_BYTES_MAX = 1024 * 1024
_TRUE = frozenset({"true", "1", "yes", "on"})
_FALSE = frozenset({"false", "0", "no", "off"})


def load_config[T](
    cls: type[T],
    path: str | Path | None = None,
    *,
    env_prefix: str | None = None,
    overrides: Mapping[str, object] | None = None,
    environ: Mapping[str, str] | None = None,
) -> T:
    """Build and validate a configuration from a file, the environment and overrides.

    Args:
        cls: A dataclass, normally frozen and keyword-only.
        path: A TOML file of at most `FILE_BYTES_MAX` bytes, or None for no file.
        env_prefix: With `"DLEDGER_BROKER"`, the variable `DLEDGER_BROKER__STORE__SEGMENT_BYTES`
            sets `store.segment_bytes`. None ignores the environment.
        overrides: Values with the highest precedence, nested or with dotted names. None values are
            ignored. Strings are parsed like environment variables.
        environ: The environment. Defaults to `os.environ`.

    Raises:
        ConfigError: A key is unknown or missing, or a value is invalid.
    """
    merged: dict[str, Any] = {}
    if path is not None:
        _merge(merged, read_toml(path))
    if env_prefix is not None:
        _merge(merged, _from_environment(env_prefix, os.environ if environ is None else environ))
    if overrides:
        _merge(merged, _from_overrides(overrides))
    return build_config(cls, merged)


def build_config[T](cls: type[T], values: Mapping[str, object]) -> T:
    """Build a configuration from nested plain values, such as parsed TOML.

    Raises:
        ConfigError: As for `load_config`.
    """
    try:
        return typing.cast("T", _build(cls, values, ""))
    except _UnknownError as error:
        key_path = find_key(cls, error.name)
        if key_path is None or key_path == error.field:
            raise
        rule = f"is in the wrong section; it belongs to {key_path}"
        raise ConfigError(error.field, error.value, rule) from error


def change_config[T](config: T, changes: Mapping[str, str]) -> T:
    """Return a copy of a configuration with some values replaced.

    Args:
        config: A configuration dataclass.
        changes: New values as strings, by dotted name: `{"store.retention_hours": "12"}`.

    Raises:
        ConfigError: A name is unknown or a value is invalid.
    """
    for name, text in changes.items():
        head, _, rest = name.partition(".")
        record: Any = config
        if head not in {field.name for field in dataclasses.fields(record)}:
            raise ConfigError(name, text, "is not known as a setting")
        if rest:
            value = change_config(getattr(config, head), {rest: text})
        else:
            value = _parse(_field_types(type(config))[head], text, name)
        config = dataclasses.replace(record, **{head: value})
    return config


def config_keys(cls: type[Any], at: str = "") -> Iterator[str]:
    """Yield the dotted name of every setting in a configuration class."""
    for name, kind in _field_types(cls).items():
        if dataclasses.is_dataclass(kind):
            yield from config_keys(typing.cast("type[Any]", kind), f"{at}{name}.")
        else:
            yield f"{at}{name}"


def flatten_config(config: object, at: str = "") -> Iterator[tuple[str, str]]:
    """Yield each setting of a configuration as a dotted name and a string value.

    Nested dataclasses are flattened, and list items are joined with `;`.
    """
    record: Any = config
    for field in dataclasses.fields(record):
        name = f"{at}{field.name}"
        item = getattr(record, field.name)
        if dataclasses.is_dataclass(item):
            yield from flatten_config(item, f"{name}.")
        elif isinstance(item, list):
            yield name, ";".join(str(getattr(part, "address", part)) for part in item)
        else:
            yield name, str(item).lower() if isinstance(item, bool) else str(item)


def expand_path(path: str | Path) -> Path:
    """Expand a leading `~` or `~user`, unless a file with that literal name exists."""
    plain = Path(path)
    if not str(plain).startswith("~") or Path(plain.parts[0]).exists():
        return plain
    try:
        return plain.expanduser()
    except RuntimeError:  # unknown user
        return plain


def read_config_text(path: str | Path, bytes_max: int = FILE_BYTES_MAX) -> str:
    """Read a configuration file, with any byte-order mark and line ends.

    Raises:
        ConfigError: The file is unreadable, too large or not text.
    """
    try:
        with open(path, "rb") as file:
            raw = file.read(bytes_max + 1)
    except OSError as error:
        reason = error.strerror or str(error)
        raise ConfigError("config file", str(path), f"cannot be read: {reason}") from error
    if len(raw) > bytes_max:
        raise ConfigError("config file", str(path), f"must be at most {bytes_max} bytes")
    try:
        return decode_text(raw)
    except ValueError as error:
        raise ConfigError("config file", str(path), str(error)) from error


def read_toml(path: str | Path, bytes_max: int = FILE_BYTES_MAX) -> dict[str, object]:
    """Read and parse a TOML file.

    Raises:
        ConfigError: The file is unreadable, too large or not valid TOML.
    """
    try:
        return tomllib.loads(read_config_text(path, bytes_max))
    except tomllib.TOMLDecodeError as error:
        rule, found = f"is not valid TOML: {error}", error.doc[error.pos : error.pos + 1]
        if not found.isascii():  # such as a no-break space, which looks like a space
            rule += f": replace the {unicodedata.name(found, 'character').lower()} there"
        raise ConfigError("config file", str(path), rule) from error


def render_toml(values: Mapping[str, object]) -> str:
    """Serialize nested plain values as TOML that `read_toml` can read back.

    Args:
        values: Strings, numbers, booleans, lists of these, mappings, and lists of mappings. None
            values are omitted, because TOML has no null.
    """
    lines: list[str] = []
    _render_table(lines, "", values)
    return "\n".join(lines) + "\n"


# --- sources ------------------------------------------------------------------------------------


class _Text(str):
    """A string from the environment or the command line, still to be parsed to its field's type."""

    __slots__ = ()


def _merge(into: dict[str, Any], new: Mapping[str, Any]) -> None:
    for name, value in new.items():
        existing = into.get(name)
        if isinstance(existing, dict) and isinstance(value, _Text):
            value = _parse_toml_value(value, name)  # merge an inline table key by key
        if isinstance(existing, dict) and isinstance(value, Mapping):
            _merge(existing, value)
        elif isinstance(value, Mapping):
            copy: dict[str, Any] = {}
            _merge(copy, value)
            into[name] = copy
        else:
            into[name] = value


def _put(into: dict[str, Any], names: list[str], value: object, source: str) -> None:
    for name in names[:-1]:
        into = into.setdefault(name, {})
        if not isinstance(into, dict):
            raise ConfigError(source, value, ("uses one name for a setting and a section at once"))
    into[names[-1]] = value


def _from_environment(prefix: str, environ: Mapping[str, str]) -> dict[str, Any]:
    start = prefix + "__"
    found: dict[str, Any] = {}
    for name in sorted(environ):
        if name.startswith(start):
            parts = name[len(start) :].lower().split("__")
            if not all(parts):
                raise ConfigError(
                    name,
                    environ[name],
                    ("has an empty part in its name: expected a name after each '__'"),
                )
            _put(found, parts, _Text(environ[name]), name)
    return found


def _from_overrides(overrides: Mapping[str, object]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, value in overrides.items():
        if value is None:
            continue
        if isinstance(value, Mapping):
            value = _from_overrides(value)
        elif isinstance(value, str):
            value = _Text(value)
        nested: dict[str, Any] = {}
        _put(nested, name.split("."), value, name)
        _merge(found, nested)
    return found


# --- building -----------------------------------------------------------------------------------


class _UnknownError(ConfigError):
    """A key is unknown in the table in which it appears."""

    def __init__(self, field: str, value: object, rule: str, name: str) -> None:
        super().__init__(field, value, rule)
        self.name = name


def find_key(cls: type[Any], name: str, at: str = "") -> str | None:
    """Return the dotted path of the nested setting called `name`, or None if there is none."""
    hints = _field_types(cls)
    if at and name in hints:
        return _join(at, name)
    inner = [(field, kind) for field, kind in hints.items() if dataclasses.is_dataclass(kind)]
    paths = (find_key(typing.cast("type[Any]", kind), name, _join(at, f)) for f, kind in inner)
    return next((key_path for key_path in paths if key_path is not None), None)


# Evaluating the annotations takes longer than building the object.
_field_types: Callable[[type], Mapping[str, Any]] = functools.cache(typing.get_type_hints)


def _build(cls: type[Any], values: object, at: str) -> object:
    if not isinstance(values, Mapping):
        raise ConfigError(at or "configuration", values, "must be a table")
    hints = _field_types(cls)
    fields = {field.name: field for field in dataclasses.fields(cls) if field.init}
    for name in values:
        if name not in fields:
            rule = _unknown(str(name), list(fields))
            raise _UnknownError(_join(at, str(name)), values[name], rule, str(name))
    arguments: dict[str, object] = {}
    for name, field in fields.items():
        if name in values:
            arguments[name] = _convert(hints[name], values[name], _join(at, name))
        elif field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING:
            raise ConfigError(_join(at, name), None, "is required")
    try:
        return cls(**arguments)
    except ConfigError as error:
        if not at:
            raise
        raise ConfigError(_join(at, error.field), error.value, error.rule) from error


def _convert(kind: Any, value: object, at: str) -> object:
    if isinstance(value, _Text):
        return _parse(kind, value, at)
    origin = typing.get_origin(kind)
    if origin in (typing.Union, types.UnionType):
        return _convert_union(kind, value, at)
    if origin in (list, tuple):
        return _convert_list(kind, value, at)
    if origin is dict:
        if not isinstance(value, Mapping):
            raise ConfigError(at, value, "must be a table")
        of = typing.get_args(kind)[1]
        return {str(k): _convert(of, v, _join(at, str(k))) for k, v in value.items()}
    if origin is typing.Literal:
        return _choose(typing.get_args(kind), value, at)
    if dataclasses.is_dataclass(kind) and isinstance(kind, type):
        return _build(kind, value, at)
    if isinstance(kind, type) and issubclass(kind, Enum):
        chosen = _choose(tuple(member.value for member in kind), value, at)
        return kind(chosen)
    return _convert_plain(kind, value, at)


def _convert_plain(kind: Any, value: object, at: str) -> object:
    if kind is Any or kind is object:
        return value
    if kind is bool:
        if isinstance(value, bool):
            return value
        raise ConfigError(at, value, "must be true or false")
    if kind is int or kind is float:
        return _convert_number(kind, value, at)
    if kind is str:
        if isinstance(value, str):
            return str(value)
        raise ConfigError(at, value, "must be a string")
    if kind is Path:
        if isinstance(value, Path) or (isinstance(value, str) and value.strip()):
            return expand_path(value)
        raise ConfigError(at, value, "must be a path")
    raise TypeError(f"{at}: a configuration field cannot be of type {kind!r}")


def _convert_number(kind: Any, value: object, at: str) -> object:
    if isinstance(value, str):
        number = parse_quantity(at, value)
        if number is not None and (kind is float or number == int(number)):
            return kind(number)
    elif isinstance(value, float):
        if kind is float and not math.isnan(value):  # NaN would pass many range checks
            return float(value)
    elif isinstance(value, int) and not isinstance(value, bool):
        return kind(value)
    rule = "must be a whole number" if kind is int else "must be a number"
    written = example(at)
    raise ConfigError(at, value, f"{rule}, or as {written}" if written else rule)


def _convert_union(kind: Any, value: object, at: str) -> object:
    options = [option for option in typing.get_args(kind) if option is not types.NoneType]
    if value is None and len(options) < len(typing.get_args(kind)):
        return None
    last: ConfigError | None = None
    for option in options:
        try:
            return _convert(option, value, at)
        except ConfigError as error:
            last = error
    if last is None:
        raise TypeError(f"{at}: a configuration field cannot be of type {kind!r}")
    raise last


def _convert_list(kind: Any, value: object, at: str) -> object:
    if isinstance(value, str) or not isinstance(value, (list, tuple)):
        raise ConfigError(at, value, "must be a list")
    of = typing.get_args(kind)[0]
    items = [_convert(of, item, f"{at}[{number}]") for number, item in enumerate(value)]
    return tuple(items) if typing.get_origin(kind) is tuple else items


def _parse(kind: Any, text: str, at: str) -> object:
    """Parse a string from the environment or the command line as a value of type `kind`."""
    plain = str(text).strip()
    origin = typing.get_origin(kind)
    if origin in (typing.Union, types.UnionType):
        arguments = typing.get_args(kind)
        if types.NoneType in arguments and plain.lower() in ("", "none"):
            return None
        return _convert_union(kind, text, at)
    if origin in (list, tuple):
        if plain.startswith("["):
            return _convert(kind, _parse_toml_value(plain, at), at)
        return _convert_list(kind, [_Text(p) for p in plain.split(",") if p.strip()], at)
    if origin is dict or dataclasses.is_dataclass(kind):
        return _convert(kind, _parse_toml_value(plain, at), at)
    if kind is bool:
        lowered = plain.lower()
        if lowered not in _TRUE | _FALSE:
            raise ConfigError(at, plain, "must be true or false")
        return lowered in _TRUE
    if kind is int or kind is float:
        try:
            return _convert_number(kind, kind(plain), at)
        except ValueError:
            pass  # it may have a unit
    return _convert(kind, plain, at)


def _parse_toml_value(text: str, at: str) -> object:
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(at, text, f"is not a valid TOML value: {error}") from error


def _choose(known: tuple[Any, ...], value: object, at: str) -> object:
    for option in known:
        if value == option and type(value) is type(option):
            return option
        if isinstance(value, str) and not isinstance(option, str) and value == str(option):
            return option
    names = ", ".join(str(option) for option in known)
    raise ConfigError(at, value, f"must be one of {names}")


def _unknown(name: str, known: list[str]) -> str:
    near = difflib.get_close_matches(name.lower(), known, n=1, cutoff=0.5)
    if near:
        return f"is unknown; did you mean {near[0]}?"
    return f"is unknown; known here: {', '.join(sorted(known))}"


def _join(at: str, name: str) -> str:
    return f"{at}.{name}" if at else name


# --- rendering ----------------------------------------------------------------------------------


def _render_table(lines: list[str], at: str, values: Mapping[str, object]) -> None:
    tables: list[tuple[str, Mapping[str, object]]] = []
    arrays: list[tuple[str, list[Mapping[str, object]]]] = []
    for name, value in values.items():
        if value is None:
            continue
        if isinstance(value, Mapping):
            tables.append((name, value))
        elif isinstance(value, (list, tuple)) and value and isinstance(value[0], Mapping):
            arrays.append((name, list(value)))
        else:
            lines.append(f"{_render_key(name)} = {_render_value(value)}")
    for name, table in tables:
        path = _join(at, _render_key(name))
        lines.extend(["", f"[{path}]"])
        _render_table(lines, path, table)
    for name, array in arrays:
        path = _join(at, _render_key(name))
        for table in array:
            lines.extend(["", f"[[{path}]]"])
            _render_table(lines, path, table)


def _render_key(name: str) -> str:
    bare = name.isascii() and name.replace("_", "").replace("-", "").isalnum()
    return name if bare else _render_string(name)


def _render_value(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, (int, float)):
        return repr(value)
    if isinstance(value, (str, Path)):
        return _render_string(str(value))
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(_render_value(item) for item in value) + "]"
    raise TypeError(f"cannot write a value of type {type(value).__name__} as TOML")


def _render_string(text: str) -> str:
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return '"' + "".join(_escape(character) for character in escaped) + '"'


def _escape(character: str) -> str:
    if ord(character) < 0x20 or ord(character) == 0x7F:
        return f"\\u{ord(character):04x}"
    return character
