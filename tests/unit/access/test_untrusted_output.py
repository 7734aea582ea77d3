"""Tests that untrusted text cannot control a terminal, run in a shell or forge a log line."""

import asyncio
import io
import json
import logging
import re
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest
import typer

from cli.commands.acl import read_denials
from cli.commands.consume import Output
from cli.main import app
from cli.output import confirm, print_line, print_table
from cli.web.actions import ACTIONS, SEND
from cli.web.pages.message import body as download
from dledger.access.audit import Audit
from dledger.clock import SystemClock
from dledger.message import ReceivedMessage
from dledger.runtime.logs import JsonFormatter, log_to_standard_error
from dledger.runtime.systemd import JournalFormatter

BODY = b"a\x1b]0;title\x07\r\xc2\x9b\xff\tb\nc \xc3\xa4"
TEXTS = [
    "plain",
    "--help",
    "a\x03touch marker\n",
    "\x1b[201~\x15touch marker\r",
    "'; touch marker; '\\",
    "$(touch marker) `touch marker` !! %s \\n \\c",
    "\u202e\x9b1 \u00e4\t7",
]


def consumed(monkeypatch, capsysbinary, *, terminal, as_json=False):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    output = Output(as_json=as_json)
    output.write(ReceivedMessage(topic="t", body=BODY, properties={"TAGS": "\x9b\x7f"}))
    output.flush()
    return capsysbinary.readouterr().out


def test_consume_escapes_a_body_for_a_terminal(monkeypatch, capsysbinary):
    shown = consumed(monkeypatch, capsysbinary, terminal=True).decode()
    assert shown == "a\\x1b]0;title\\x07\\x0d\\x9b\\xff\tb\nc \u00e4\n"


def test_consume_escapes_json_for_a_terminal(monkeypatch, capsysbinary):
    shown = consumed(monkeypatch, capsysbinary, terminal=True, as_json=True).decode()
    assert shown.removesuffix("\n").isprintable()
    assert json.loads(shown)["tags"] == "\x9b\x7f"


def test_consume_is_byte_exact_for_pipes_and_files(monkeypatch, capsysbinary):
    assert consumed(monkeypatch, capsysbinary, terminal=False) == BODY + b"\n"


def test_prompts_headings_and_bidi_overrides_are_escaped(monkeypatch, capsys):
    monkeypatch.setattr(sys, "stdin", io.StringIO("n\n"))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "dumb")
    confirm("delete \x1b[2K?")
    print_line("a\u202eb")
    print_table(["[/red]\x1b"], [["x"]])
    out, err = capsys.readouterr()
    assert not set(out + err) & {"\x1b", "\u202e"}
    assert "[/red]" in out


class FakeAdmin:
    def __init__(self, text=""):
        properties = {"colour": text, "UNIQ_KEY": text}
        self._message = ReceivedMessage(topic="t", body=b"", properties=properties)

    async def message(self, _message_id, _topic=None):
        return self._message

    async def topic_consumers(self, _topic):
        return []


def run_in_shell(line, directory):
    """Run a command line with a stub for `dledger`; return the stub's arguments and input."""
    if shutil.which("bash") is None:
        pytest.skip("bash is not installed")
    script = 'dledger() { printf "%s\\0" "$@" > arguments; cat; }\n' + line
    done = subprocess.run(
        ["bash", "-c", script], cwd=directory, input=b"", capture_output=True, check=True
    )
    assert [path.name for path in directory.iterdir()] == ["arguments"]
    return (directory / "arguments").read_bytes().decode().split("\0")[:-1], done.stdout


def parsed(words):
    """Return the parameters that the CLI parses from the arguments."""
    command = typer.main.get_command(app)
    while hasattr(command, "commands"):
        command, words = command.commands[words[0]], words[1:]
    return command.make_context("dledger", words).params


@pytest.mark.parametrize("text", TEXTS)
def test_the_equivalent_command_is_one_printable_line_and_sends_the_same(text, tmp_path):
    values = {"id": "x", "topic": "t", "body": text + "\0", "tag": text}
    line = asyncio.run(SEND.preview(FakeAdmin(text), values)).command
    assert line.isprintable()
    words, body = run_in_shell(line, tmp_path)
    assert body == text.encode() + b"\0"
    found = parsed(words)
    assert (found["tag"], list(found["property_"])) == (text, [f"colour={text}"])


@pytest.mark.parametrize("name", ["--help", "-h", "--json", "--"])
def test_a_name_does_not_become_an_option(name, tmp_path):
    line = asyncio.run(ACTIONS["quota"].preview(None, {"topic": name, "messages": "5"})).command
    assert name in parsed(run_in_shell(line, tmp_path)[0]).values()


def test_no_command_is_shown_for_an_argument_with_a_nul():
    values = {"id": "x", "topic": "t", "body": "b"}
    assert asyncio.run(SEND.preview(FakeAdmin("a\0b"), values)).command == ""


@pytest.fixture
def text_formatter(monkeypatch):
    handlers = []
    monkeypatch.delenv("DLEDGER_LOG_FORMAT", raising=False)
    monkeypatch.setattr(logging, "basicConfig", lambda **given: handlers.extend(given["handlers"]))
    log_to_standard_error("INFO")
    return handlers[0].formatter


def test_a_log_record_cannot_forge_another(text_formatter):
    text = "x\x1b[2J\x9b\u2028\nFORGED"
    record = logging.makeLogRecord({"msg": "client %s", "args": (text,)})
    for formatter in (text_formatter, JournalFormatter(), JsonFormatter()):
        assert formatter.format(record).isprintable()
    record.exc_info = (ValueError, ValueError(text), None)
    lines = text_formatter.format(record).split("\n")
    assert all(line.isprintable() for line in lines)
    assert all(line.startswith(" ") for line in lines[1:])


def test_a_user_name_cannot_forge_audit_fields(caplog):
    name = "ann from=1 request=A reason=it needs Pub on Topic:x"
    Audit(SystemClock()).refused(name, "127.0.0.1", "AUTHENTICATE", "wrong", passes=False)
    (refusal,) = read_denials([f"2026-01-01 00:00:00 WARNING {caplog.messages[0]}"])
    assert (refusal.source, refusal.why, refusal.need) == ("127.0.0.1", "wrong", None)


@pytest.mark.parametrize("message_id", ['run.html"; x="', "a\r\nSet-Cookie: b", "\u4e2d"])
def test_a_message_id_cannot_change_the_download_header(message_id):
    request = SimpleNamespace(query_params={"id": "x"})
    session = SimpleNamespace(viewer=SimpleNamespace(admin=FakeAdmin(message_id)))
    header = asyncio.run(download(None, request, session)).headers["content-disposition"]
    assert re.fullmatch(r'attachment; filename="[A-Za-z0-9_-]+\.bin"', header)


def test_an_audit_record_without_permissions_has_no_empty_field(caplog):
    with caplog.at_level("INFO"):
        Audit(SystemClock()).allowed("ann", "127.0.0.1", "UPDATE_TOPIC", [])
    assert caplog.messages[-1].endswith("request=UPDATE_TOPIC needs=nothing")
