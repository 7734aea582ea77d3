"""Loading configuration from TOML files, environment variables and overrides."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC
from enum import Enum
from pathlib import Path
from typing import Literal
from zoneinfo import ZoneInfo

import pytest

from dledger.config import FILE_BYTES_MAX, build_config, load_config, read_toml, render_toml
from dledger.errors import ConfigError
from dledger.units import parse_quantity, parse_time_ms


class Flush(Enum):
    SYNC = "sync"
    ASYNC = "async"


@dataclass(frozen=True, kw_only=True)
class StoreConfig:
    segment_bytes: int = 1024
    flush: Flush = Flush.SYNC
    ratio: float = 0.5

    def __post_init__(self) -> None:
        if self.segment_bytes < 16:
            raise ConfigError("segment_bytes", self.segment_bytes, "must be at least 16")


@dataclass(frozen=True, kw_only=True)
class Replica:
    id: str
    port: int = 1


@dataclass(frozen=True, kw_only=True)
class ServerConfig:
    name: str
    port: int = 9876
    verbose: bool = False
    data_directory: Path = Path("data")
    limit: int | None = None
    mode: Literal["one", "two"] = "one"
    nameservers: tuple[str, ...] = ("127.0.0.1:9876",)
    numbers: list[int] = field(default_factory=list)
    labels: dict[str, str] = field(default_factory=dict)
    store: StoreConfig = StoreConfig()
    replicas: tuple[Replica, ...] = ()


def write(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "server.toml"
    path.write_text(text)
    return path


def test_fills_everything_from_toml(tmp_path: Path) -> None:
    path = write(
        tmp_path,
        """
        name = "a"
        port = 1
        verbose = true
        data_directory = "/x"
        limit = 7
        mode = "two"
        nameservers = ["h:1", "h:2"]
        numbers = [1, 2]
        [labels]
        zone = "east"
        [store]
        segment_bytes = 64
        flush = "async"
        ratio = 1
        [[replicas]]
        id = "r0"
        [[replicas]]
        id = "r1"
        port = 2
        """,
    )
    config = load_config(ServerConfig, path)
    assert config == ServerConfig(
        name="a",
        port=1,
        verbose=True,
        data_directory=Path("/x"),
        limit=7,
        mode="two",
        nameservers=("h:1", "h:2"),
        numbers=[1, 2],
        labels={"zone": "east"},
        store=StoreConfig(segment_bytes=64, flush=Flush.ASYNC, ratio=1.0),
        replicas=(Replica(id="r0"), Replica(id="r1", port=2)),
    )


def test_later_sources_win(tmp_path: Path) -> None:
    path = write(tmp_path, 'name = "file"\nport = 1\n[store]\nsegment_bytes = 64\nratio = 0.1\n')
    config = load_config(
        ServerConfig,
        path,
        env_prefix="DLEDGER_X",
        environ={
            "DLEDGER_X__PORT": "2",
            "DLEDGER_X__STORE__SEGMENT_BYTES": "128",
            "DLEDGER_X__VERBOSE": "on",
            "DLEDGER_X__NAMESERVERS": "a:1, b:2",
            "DLEDGER_X__REPLICAS": '[{id = "r", port = 5}]',
            "DLEDGER_X__LIMIT": "12",
            "DLEDGER_OTHER": "ignored",
        },
        overrides={"port": 3, "store.flush": "async", "mode": None, "store": {"ratio": "0.25"}},
    )
    assert config.name == "file"
    assert config.port == 3
    assert config.limit == 12
    assert config.verbose is True
    assert config.nameservers == ("a:1", "b:2")
    assert config.replicas == (Replica(id="r", port=5),)
    assert config.store == StoreConfig(segment_bytes=128, flush=Flush.ASYNC, ratio=0.25)


@pytest.mark.parametrize(
    ("values", "field_name", "text"),
    [
        pytest.param({"name": "a", "prot": 1}, "prot", "did you mean port?", id="near"),
        pytest.param({"name": "a", "zzzz": 1}, "zzzz", "known here", id="not near"),
        pytest.param(
            {"name": "a", "store": {"segment_byte": 1}},
            "store.segment_byte",
            "did you mean segment_bytes?",
            id="nested",
        ),
        pytest.param({}, "name", "is required", id="missing"),
        pytest.param({"name": 1}, "name", "must be a string", id="string"),
        pytest.param({"name": "a", "port": "1"}, "port", "must be a whole number", id="int"),
        pytest.param({"name": "a", "port": True}, "port", "must be a whole number", id="bool-int"),
        pytest.param({"name": "a", "verbose": 1}, "verbose", "true or false", id="bool"),
        pytest.param(
            {"name": "a", "store": {"ratio": "x"}}, "store.ratio", "must be a number", id="float"
        ),
        pytest.param(
            {"name": "a", "store": {"flush": "never"}}, "store.flush", "sync, async", id="enum"
        ),
        pytest.param({"name": "a", "mode": "three"}, "mode", "one, two", id="literal"),
        pytest.param({"name": "a", "nameservers": "h"}, "nameservers", "must be a list", id="list"),
        pytest.param({"name": "a", "numbers": ["x"]}, "numbers[0]", "whole number", id="item"),
        pytest.param({"name": "a", "labels": 1}, "labels", "must be a table", id="dict"),
        pytest.param({"name": "a", "store": 1}, "store", "must be a table", id="table"),
        pytest.param(
            {"name": "a", "replicas": [{"id": "x"}, {}]}, "replicas[1].id", "required", id="deep"
        ),
        pytest.param({"name": "a", "limit": "x"}, "limit", "whole number", id="optional"),
        pytest.param(
            {"name": "a", "store": {"segment_bytes": 1}},
            "store.segment_bytes",
            "at least 16",
            id="rule of a nested class",
        ),
    ],
)
def test_bad_values_name_the_field(values: dict[str, object], field_name: str, text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        build_config(ServerConfig, values)
    assert caught.value.field == field_name
    assert text in str(caught.value)


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("DLEDGER_X__PORT", "many", "must be a whole number"),
        ("DLEDGER_X__VERBOSE", "perhaps", "must be true or false"),
        ("DLEDGER_X__STORE__RATIO", "x", "must be a number"),
        ("DLEDGER_X__PROT", "1", "did you mean port?"),
        ("DLEDGER_X__REPLICAS", "[{", "not a valid TOML value"),
        ("DLEDGER_X__STORE____X", "1", "empty part"),
        ("DLEDGER_X__PORT__X", "1", "valid TOML value|whole number|must be"),
    ],
)
def test_invalid_environment_variables_are_rejected(name: str, value: str, text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        load_config(
            ServerConfig, env_prefix="DLEDGER_X", environ={"DLEDGER_X__NAME": "a", name: value}
        )


@pytest.mark.parametrize(
    ("name", "text", "number"),
    [
        ("retention_hours", "72h", 72),
        ("retention_hours", " 3 days", 72),
        ("idle_timeout_s", "500ms", 0.5),
        ("idle_timeout_s", "5 min", 300),
        ("election_timeout_ms", "2s", 2000),
        ("segment_bytes", "1 GB", 10**9),
        ("segment_bytes", "1GiB", 2**30),
        ("pending_bytes_max", "1.5 kib", 1536),
        ("segment_bytes", "1 G", None),
        ("segment_bytes", "1h", None),
        ("retention_hours", "1M", None),
        ("scrub_bytes_per_s", "1min", None),
        ("scrub_bytes_per_s", "2KiB", 2048),
        ("retention_hours", "72", None),
        ("port", "1s", None),
        ("idle_timeout_s", "-1s", None),
    ],
)
def test_quantities_with_units(name: str, text: str, number: float | None) -> None:
    assert parse_quantity(name, text) == number


def test_quantity_is_converted_to_the_unit_of_its_field() -> None:
    config = build_config(ServerConfig, {"name": "a", "store": {"segment_bytes": "64 KiB"}})
    assert config.store.segment_bytes == 65_536
    for text in ("64 K", "much", "0.5 B"):
        with pytest.raises(ConfigError, match="whole number, or as 64MiB or 1GB"):
            build_config(ServerConfig, {"name": "a", "store": {"segment_bytes": text}})


def test_misplaced_key_error_names_the_correct_section() -> None:
    with pytest.raises(ConfigError, match=r"belongs to store\.segment_bytes"):
        build_config(ServerConfig, {"name": "a", "segment_bytes": 64})


def test_key_set_as_both_value_and_table_is_rejected() -> None:
    with pytest.raises(ConfigError, match="at once"):
        load_config(
            ServerConfig,
            env_prefix="P",
            environ={"P__STORE": "x", "P__STORE__RATIO": "1"},
        )


def test_inline_table_in_a_variable_overrides_only_its_own_keys(tmp_path: Path) -> None:
    path = write(tmp_path, 'name = "a"\n[store]\nsegment_bytes = 64\nratio = 0.1\n')

    def loaded(text: str) -> StoreConfig:
        environ = {"DLEDGER_X__STORE": text}
        return load_config(ServerConfig, path, env_prefix="DLEDGER_X", environ=environ).store

    assert loaded('{flush = "async"}') == StoreConfig(
        segment_bytes=64, ratio=0.1, flush=Flush.ASYNC
    )
    for text in ("", "7", "{"):
        with pytest.raises(ConfigError, match="store"):
            loaded(text)


def test_a_byte_order_mark_and_home_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/me")
    path = tmp_path / "server.toml"
    path.write_bytes(b'\xef\xbb\xbfname = "a"\ndata_directory = "~/data"\n')
    assert load_config(ServerConfig, path).data_directory == Path("/home/me/data")
    (tmp_path / "~").mkdir()  # created by a version that did not expand `~`
    assert load_config(ServerConfig, path).data_directory == Path("~/data")


def test_empty_string_sets_an_optional_field_to_none() -> None:
    config = load_config(ServerConfig, overrides={"name": "a", "limit": ""})
    assert config.limit is None


def test_unreadable_files(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        load_config(ServerConfig, tmp_path / "absent.toml")
    with pytest.raises(ConfigError, match="not valid TOML"):
        load_config(ServerConfig, write(tmp_path, "name = "))
    with pytest.raises(ConfigError, match="at most"):
        load_config(ServerConfig, write(tmp_path, "#" * (FILE_BYTES_MAX + 1)))


def test_rendered_toml_reads_back(tmp_path: Path) -> None:
    values: dict[str, object] = {
        "name": 'a "quoted" \\ \n name \x7f',
        "port": 1,
        "ratio": 0.5,
        "verbose": False,
        "nameservers": ["a:1", "b:2"],
        "empty": [],
        "store": {"flush": "sync", "deep": {"x": 1}},
        "odd key": {"k.l": "v"},
        "replicas": [{"id": "r0", "inner": {"y": 2}}, {"id": "r1"}],
    }
    path = write(tmp_path, render_toml({**values, "absent": None}))
    assert read_toml(path) == values
    with pytest.raises(TypeError):
        render_toml({"x": object()})


def test_nan_is_not_a_number() -> None:
    @dataclass
    class Timing:
        idle_s: float

    for value in ("nan", float("nan")):
        with pytest.raises(ConfigError, match="must be a number"):
            load_config(Timing, overrides={"idle_s": value})


@pytest.mark.parametrize("text", ["1970-01-02T01:00+01:00", "1970-01-02 00:00:00.0Z", "19700102"])
def test_times(text: str) -> None:
    assert parse_time_ms(text, UTC) == 86_400_000


@pytest.mark.parametrize("text", ["2026-01-31 12.30", "2026-01-31-05:00", "1801011200000", "noon"])
def test_a_time_that_would_be_misread_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="must be a time such as"):
        parse_time_ms(text)


@pytest.mark.parametrize("text", ["2026-03-29T02:30", "2026-10-25T02:30"])
def test_a_time_at_which_the_clocks_change_needs_a_zone(text: str) -> None:
    with pytest.raises(ValueError, match="must have a zone"):
        parse_time_ms(text, ZoneInfo("Europe/Berlin"))
