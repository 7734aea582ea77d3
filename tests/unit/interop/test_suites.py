"""Tests for parsing and evaluating the reports of Apache RocketMQ's test suites."""

import json

import pytest

from interop.suites import __main__ as suites
from interop.suites import expected, reports
from interop.suites.expected import Kind, Reason
from interop.suites.suites import SUITES, ClusterAddresses

REPORT = """<testsuite>
  <testcase name="sends" classname="org.apache.SendIT"/>
  <testcase name="pops(int)[1]" classname="org.apache.PopIT">
    <error message="inside&#10; the JVM" type="E"/>
  </testcase>
  <testcase name="acks" classname="org.apache.PopIT"><failure>not in time</failure></testcase>
  <testcase name="waits" classname="org.apache.PopIT"><skipped/></testcase>
</testsuite>"""


def test_maven_reports_are_parsed(tmp_path):
    (tmp_path / "TEST-one.xml").write_text(REPORT)
    outcomes = reports.of_maven(tmp_path)
    assert outcomes == {
        "SendIT.sends": reports.PASSED,
        "PopIT.pops(int)[1]": "inside the JVM",
        "PopIT.acks": "not in time",
    }
    assert SUITES["integration"].choose(outcomes) == "PopIT#acks+pops,SendIT#sends"


def test_a_class_whose_setup_failed_is_retried_whole():
    first = {"PopIT.": "timeout", "SendIT.": "timeout", "TlsIT.": "timeout"}
    assert SUITES["integration"].choose(first) == "PopIT#*,SendIT#*,TlsIT#*"
    retry = {"PopIT.acks": reports.PASSED, "SendIT.": "refused"}
    assert suites.merge(first, retry) == {**retry, "TlsIT.": "timeout"}


def test_go_reports_are_parsed():
    records = [
        {"Action": "output", "Test": "TestSend", "Output": "lost\n"},
        {"Action": "fail", "Test": "TestSend"},
        {"Action": "pass", "Test": "TestDelay"},
        {"Action": "fail", "Package": "all of them"},
    ]
    lines = ["go: downloading", *map(json.dumps, records)]
    assert reports.of_go(lines) == {"TestSend": "lost\n", "TestDelay": reports.PASSED}


@pytest.mark.parametrize("name", SUITES)
def test_a_retry_keeps_the_log_of_the_first_run(monkeypatch, tmp_path, name):
    for folder in ("bin", "java", "golang", "rocketmq-admintools"):
        (tmp_path / folder).mkdir()
    for tool in ("mvn", "go"):
        (tmp_path / "bin" / tool).write_text('#!/bin/sh\necho "$@"\n')
        (tmp_path / "bin" / tool).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr("interop.suites.suites.BUILD", tmp_path / "logs")
    place = ClusterAddresses(nameserver="", endpoint="", cluster="")
    SUITES[name].run(tmp_path, place, "FirstTest", False)
    SUITES[name].run(tmp_path, place, "SecondTest", True)
    logs = "".join(log.read_text() for log in (tmp_path / "logs").iterdir())
    assert "FirstTest" in logs
    assert "SecondTest" in logs


@pytest.mark.parametrize(
    ("outcomes", "is_good"),
    [
        ({"PopIT.acks": reports.PASSED}, True),
        ({"PopIT.acks": "no", "SendIT.sends": reports.PASSED}, True),
        ({"SendIT.sends": "no"}, False),
        ({}, False),  # nothing ran
    ],
)
def test_a_suite_passes_only_if_all_failures_are_expected(monkeypatch, outcomes, is_good):
    monkeypatch.setattr(expected, "EXPECTED", {"PopIT.a": Reason(Kind.SUITE, "why")})
    assert suites.judge(outcomes) is is_good


def test_a_truncated_report_counts_as_a_failure(tmp_path):
    (tmp_path / "TEST-org.apache.SendIT.xml").write_text("<testsuite><testcase name=")
    [(name, outcome)] = reports.of_maven(tmp_path).items()
    assert name == "SendIT."  # as a failed setup, which a retry replaces
    assert outcome.startswith("incomplete report")
