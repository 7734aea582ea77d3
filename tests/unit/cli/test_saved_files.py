"""Tests of reading files as editors, Excel and PowerShell save them."""

from __future__ import annotations

import asyncio
import gzip
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cli.cluster.layout import ClusterSpec, plan, with_group
from cli.cluster.local_files import save_layout
from cli.commands.produce import ProduceJob, send_lines
from cli.errors import CommandError, UsageError
from cli.streams.message_parser import MessageParser
from cli.streams.send_report import ProduceCounts
from cli.streams.text_lines import TextLines, check_encoding
from dledger.access.token_file import TokenFile
from dledger.config import read_toml
from dledger.errors import ConfigError
from dledger.tls.pem import read_certificates

WORDS = ["Anna", "Jörg", "上海 ਊ😀"]  # in UTF-16, ਊ is two LF bytes
BODIES = [word.encode() for word in WORDS]
MARKED = ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]


def saved(text: str, encoding: str, end: str = "\r\n") -> bytes:
    return f"\ufeff{text}".replace("\n", end).encode(encoding)


def decoded(*chunks: bytes, **options) -> list[bytes | None]:
    lines = TextLines(100, warn=options.pop("warn", pytest.fail), **options)
    return [line for chunk in (*filter(None, chunks), b"") for line in lines.feed(chunk)]


class RecordingProducer:
    """A fake producer that acknowledges every send immediately."""

    def __init__(self) -> None:
        self.bodies: list[bytes] = []

    async def wait_room(self) -> None:
        pass

    def send(self, message, **_options) -> asyncio.Future:
        self.bodies.append(message.body)
        future = asyncio.get_running_loop().create_future()
        future.set_result(SimpleNamespace(outcome_unknown_attempts=0))
        return future


def produce_json(data: bytes) -> tuple[list[bytes], ProduceCounts]:
    producer, counts = RecordingProducer(), ProduceCounts()
    job = ProduceJob(form=MessageParser(topic="t", is_json=True), nameserver="")
    reading, writing = os.pipe()
    os.write(writing, data)
    os.close(writing)
    with os.fdopen(reading, "rb") as source:
        asyncio.run(send_lines(job, producer, source, counts, asyncio.Event()))
    return producer.bodies, counts


@given(st.sampled_from(MARKED), st.sampled_from(["\n", "\r\n", "\r"]), st.booleans(), st.data())
def test_every_encoding_line_end_and_chunking_gives_the_same_lines(encoding, end, is_ended, data):
    whole = saved("\n".join(WORDS) + "\n" * is_ended, encoding, end)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(whole)))))
    assert decoded(*(whole[a:b] for a, b in zip([0, *cuts], [*cuts, None], strict=True))) == BODIES


@pytest.mark.parametrize(
    ("data", "options", "lines"),
    [
        pytest.param(saved("a\n", "utf-8") * 2, {}, [b"a", b"a"], id="concatenated"),
        pytest.param(b"a\r\n\x1a", {}, [b"a"], id="DOS end of file"),
        pytest.param(saved("", "utf-16-le"), {}, [], id="only a byte-order mark"),
        pytest.param(b"a\rb\nc\n", {}, [b"a\rb", b"c"], id="CR within a line"),
        pytest.param(b"\0\1\r\xf6\n\2", {}, [b"\0\1\r\xf6", b"\2"], id="binary"),
        pytest.param(b"J\xf6rg\r\n", {"encoding": "cp1252"}, [BODIES[1]], id="named encoding"),
        pytest.param(b"\xff\xfeJ\xf6\r", {"encoding": "binary"}, [b"\xff\xfeJ\xf6\r"], id="bytes"),
        pytest.param(b"\xff\xfea\0\r\0", {"is_whole": True}, [b"\xff\xfea\0\r\0"], id="whole"),
    ],
)
def test_lines_are_decoded(data, options, lines):
    assert decoded(data, **options) == lines


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("Anna\r\nJörg\r\n".encode("cp1252"), "line 2 is not UTF-8 .*--encoding cp1252"),
        ("Anna\r\n上海\r\n".encode("utf-16-le"), "--encoding utf-16-le"),
        ("Anna\n".encode("utf-16-be"), "--encoding utf-16-be"),
        (saved("Anna\n", "utf-16-le")[:-1], "is not utf-16-le text"),
        (b"PK\x03\x04\x14\0", "Excel workbook"),
        (gzip.compress(b"Anna\n", mtime=0), "gzip"),
    ],
)
def test_input_that_would_be_misread_is_refused(data, cause):
    with pytest.raises(CommandError, match=cause):
        decoded(data)


def test_other_bytes_are_sent_unchanged_with_one_warning():
    warnings: list[str] = []
    assert decoded(b"a\n\xff\n", b"\xf6\n", warn=warnings.append) == [b"a", b"\xff", b"\xf6"]
    assert len(warnings) == 1 and "line 2 is not UTF-8" in warnings[0]


@pytest.mark.parametrize("name", ["ansi", "base64", ""])
def test_an_unknown_encoding_is_a_usage_error(name):
    with pytest.raises(UsageError):
        check_encoding(name)


@pytest.mark.parametrize("encoding", MARKED)
def test_blank_lines_between_json_objects_are_skipped(encoding):
    text = "\n" + "".join(f'{{"body": "{word}"}}\n \n' for word in WORDS)
    bodies, counts = produce_json(saved(text, encoding))
    assert (bodies, counts.exit_code, counts.lines) == (BODIES, 0, 7)


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b'[\n{"body": "a"},\n{"body": "b"}\n]\n', "a JSON array"),
        (b'\n{\n "body": "a"\n}\n', "over several lines"),
        (b'{"body": "a"},\n{"body": "b"}\n', "commas between them"),
        (b'"{""body"": ""a""}"\r\n', "quotes of a CSV file"),
    ],
)
def test_other_kinds_of_json_are_refused_before_any_send(data, cause):
    bodies, counts = produce_json(data)
    assert (bodies, counts.exit_code) == ([], 1) and cause in counts.first_error


@pytest.mark.parametrize("encoding", MARKED)
def test_settings_and_tokens_are_read_in_every_marked_encoding(tmp_path: Path, encoding):
    path = tmp_path / "file"
    path.touch(0o600)
    path.write_bytes(saved('a = "Jörg"\nb = 1\n', encoding, "\r"))
    assert read_toml(path) == {"a": "Jörg", "b": 1}
    path.write_bytes(saved("a-long-token\n", encoding))
    assert TokenFile(path).accepts("Bearer a-long-token")


@pytest.mark.parametrize(
    ("read", "data", "cause"),
    [
        (read_toml, 'a = 1\nb = "ö"'.encode("cp1252"), r"not UTF-8 text \(line 2\)"),
        (read_toml, "a = 1".encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        (read_certificates, saved("-----BEGIN CERTIFICATE-----\n", "utf-16-le"), "is UTF-16"),
    ],
)
def test_an_unreadable_encoding_is_named(tmp_path: Path, read, data, cause):
    (tmp_path / "file").write_bytes(data)
    with pytest.raises(ConfigError, match=cause):
        read(tmp_path / "file")


def test_a_new_broker_group_inherits_an_edited_broker_toml(tmp_path: Path):
    layout = plan(ClusterSpec(replicas=1))
    save_layout(tmp_path, layout)
    path = tmp_path / "broker-a-0" / "broker.toml"
    own = 'metrics_port = 1\npreferred_leader = "broker-a-0"\n'
    path.write_bytes(saved(f'{own}{path.read_text()}\n[access]\ncredentials = "c"\n', "utf-16-le"))
    save_layout(tmp_path, with_group(layout, 1), new_replicas=["broker-b-0"])
    found = read_toml(tmp_path / "broker-b-0" / "broker.toml")
    assert (found["access"], found["broker_name"]) == ({"credentials": "c"}, "broker-b")
    assert not {"metrics_port", "preferred_leader"} & found.keys()
