"""TLS without sockets: settings, host names, connection limits, reloading and expiry."""

from __future__ import annotations

import logging
import os
import random
import re
import time
from functools import partial
from pathlib import Path

import pytest

from dledger.errors import ConfigError
from dledger.tls.certificates import make_ca
from dledger.tls.config import TlsConfig, TlsSection, client_tls
from dledger.tls.connection_limits import PendingConnectionLimits, PendingConnections, source_of
from dledger.tls.contexts import ReloadingContext, client_context, server_context
from dledger.tls.expiry import ExpiryWatch, ca_expiry, certificate_expiry, days_left
from dledger.tls.exposure_warning import warn_if_open
from dledger.tls.hostnames import matches_host
from tests.support.certificates import EXPIRED_DAYS, Certificates


@pytest.mark.parametrize(
    ("settings", "field"),
    [
        ({"key": Path("k")}, "key"),
        ({"ca": Path("c")}, "ca"),
        ({"client_certificates": "required"}, "client_certificates"),
        ({"raft": "enforcing"}, "raft"),
    ],
)
def test_contradictory_settings_are_rejected(settings, field):
    with pytest.raises(ConfigError) as caught:
        TlsSection(**settings)
    assert caught.value.field == field


def test_raft_uses_tls_once_certificate_and_ca_are_set():
    files = {"certificate": Path("c"), "ca": Path("a")}
    assert TlsSection().raft_mode == "disabled"
    assert TlsSection(mode="enforcing", certificate=Path("c")).raft_mode == "disabled"
    assert TlsSection(**files).raft_mode == "permissive"
    assert TlsSection(mode="enforcing", **files).raft_mode == "enforcing"
    assert TlsSection(mode="enforcing", raft="permissive", **files).raft_mode == "permissive"


@pytest.mark.parametrize(
    ("given", "environ", "expected"),
    [
        (None, {}, None),
        (True, {}, TlsConfig()),
        (False, {"DLEDGER_TLS": "1"}, None),
        (None, {"DLEDGER_TLS": "1"}, TlsConfig()),
        (None, {"DLEDGER_TLS": "0", "DLEDGER_TLS_CA": "ca"}, None),
        (None, {"DLEDGER_TLS": "unverified"}, TlsConfig(verify=False)),
        (None, {"DLEDGER_TLS_CA": "ca.pem"}, TlsConfig(ca="ca.pem")),
        (True, {"DLEDGER_TLS_CA": "ca.pem"}, TlsConfig(ca="ca.pem")),
        (TlsConfig(ca="own"), {"DLEDGER_TLS_CA": "ca.pem"}, TlsConfig(ca="own")),
    ],
)
def test_client_argument_takes_precedence_over_the_environment(given, environ, expected):
    assert client_tls(given, environ) == expected


def test_invalid_tls_environment_value_is_rejected():
    with pytest.raises(ConfigError, match="must be 1, 0, permissive or unverified"):
        client_tls(None, {"DLEDGER_TLS": "maybe"})


@pytest.mark.parametrize(
    ("names", "host", "holds"),
    [
        ([("DNS", "mq.example.com")], "MQ.example.com", True),
        ([("DNS", "mq.example.com")], "example.com", False),
        ([("DNS", "*.example.com")], "mq.example.com", True),
        ([("DNS", "*.example.com")], "a.mq.example.com", False),
        ([("DNS", "*.example.com")], ".example.com", False),
        ([("DNS", "10.0.0.1")], "10.0.0.1", False),
        ([("IP Address", "10.0.0.1")], "10.0.0.1", True),
        ([("IP Address", "10.0.0.1")], "10.0.0.2", False),
        ([("IP Address", "0:0:0:0:0:0:0:1")], "[::1]", True),
        ([], "mq", False),
    ],
)
def test_certificate_matches_only_its_subject_alt_names(names, host, holds):
    assert matches_host({"subjectAltName": names}, host) is holds


def test_missing_certificate_matches_no_host():
    assert not matches_host(None, "mq")
    assert not matches_host({}, "mq")


def test_addresses_of_one_ipv6_host_count_as_one_source():
    assert source_of("2001:db8::1") == source_of("2001:db8::ffff:1") != source_of("2001:db9::1")
    assert source_of("::ffff:10.0.0.1") == source_of("10.0.0.1") == "10.0.0.1"


def test_pending_connections_are_evicted_at_the_limits(caplog):
    pending_connections: PendingConnections[int] = PendingConnections(
        PendingConnectionLimits(connections_max=4, connections_per_address_max=3)
    )
    assert [pending_connections.add(number, "a") for number in range(3)] == [None] * 3
    assert not caplog.text
    assert pending_connections.add(3, "a") == 0  # the same address's oldest
    assert "closing the oldest: source=a pending=3" in caplog.text
    assert pending_connections.add(4, "b") is None
    assert pending_connections.add(5, "b") == 1  # the oldest of the busiest address
    pending_connections.left(1, "a")  # a second removal is harmless
    pending_connections.left(2, "a")
    assert len(pending_connections) == 3


def test_pending_connection_limits_hold_under_random_churn():
    rng = random.Random(17)
    limits = PendingConnectionLimits(connections_max=20, connections_per_address_max=6)
    pending_connections: PendingConnections[int] = PendingConnections(limits)
    here: dict[int, str] = {}
    for number in range(5000):
        if here and rng.random() < 0.45:
            who = rng.choice(list(here))
            pending_connections.left(who, here.pop(who))
        else:
            host = f"h{int(rng.expovariate(0.5))}"
            gone = pending_connections.add(number, host)
            here[number] = host
            if gone is not None:
                del here[gone]
        assert len(pending_connections) == len(here) <= 20
        assert max(map(list(here.values()).count, set(here.values())), default=0) <= 6


def test_handshakes_are_rate_limited_per_address():
    pending_connections: PendingConnections[int] = PendingConnections(
        PendingConnectionLimits(handshakes_per_address_s=10)
    )
    waits = [pending_connections.handshake_wait_s("a", 100.0) for _ in range(30)]
    assert waits[:10] == [0.0] * 10
    assert waits[-1] == pytest.approx(2.0)
    assert pending_connections.handshake_wait_s("b", 100.0) == 0.0
    assert pending_connections.handshake_wait_s("a", 103.0) == 0.0


def rewrite(path: Path, content: bytes, at_s: int) -> None:
    path.write_bytes(content)
    os.utime(path, (at_s, at_s))  # make sure that the mtime changes


def test_changed_certificate_is_reloaded_unless_partially_written(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    certificates = Certificates(tmp_path)
    path = certificates.file()
    renewed = ReloadingContext(partial(server_context, path), [path])
    first = renewed.context()
    assert renewed.context() is first

    whole = certificates.issue("localhost").pem
    for number, size in enumerate((0, 100, len(whole) // 2)):
        rewrite(path, whole[:size], 1000 + number)
        assert renewed.context() is first
    [warning] = [r for r in caplog.records if r.levelno >= logging.WARNING]
    assert "keeping the old ones" in warning.getMessage()
    path.unlink()
    assert renewed.context() is first

    rewrite(path, whole, 2000)
    second = renewed.context()
    assert second is not first
    assert renewed.context() is second
    assert len([r for r in caplog.records if r.levelno >= logging.WARNING]) == 1


def test_unusable_file_error_has_the_path_and_reason(tmp_path):
    certificates = Certificates(tmp_path)
    good, other = certificates.issue("a"), certificates.issue("b")
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    certificate.write_bytes(good.certificate)
    key.write_bytes(other.key)
    garbage = tmp_path / "garbage"
    garbage.write_text("no PEM")
    cases = [
        (partial(server_context, certificate, key), f"{key}.*does not belong to"),
        (partial(server_context, certificate), "unless the key is set separately"),
        (partial(server_context, tmp_path / "none.pem"), "none.pem.*No such file"),
        (partial(server_context, garbage), "must contain a certificate"),
        (partial(client_context, TlsConfig(ca=garbage)), "must contain CA certificates"),
        (partial(client_context, TlsConfig(ca=tmp_path / "gone")), "gone.*No such file"),
    ]
    for make, text in cases:
        with pytest.raises(ConfigError, match=text):
            make()


def test_encrypted_key_is_rejected_without_a_prompt(tmp_path):
    from cryptography.hazmat.primitives import serialization

    issued = Certificates(tmp_path).issue("a")
    key = serialization.load_pem_private_key(issued.key, None)
    locked = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"secret"),
    )
    path = tmp_path / "locked.pem"
    path.write_bytes(issued.certificate + locked)
    with pytest.raises(ConfigError, match="protected by a password"):
        server_context(path)


@pytest.mark.parametrize(
    ("host", "settings", "asks", "text"),
    [
        ("127.0.0.1", {}, False, None),
        ("localhost", {}, False, None),
        ("[::1]", {}, False, None),
        ("0.0.0.0", {}, False, "without a certificate.* and without users"),
        ("::", {"certificate": Path("c")}, False, "on :: without users"),
        ("mq.example", {}, True, "without a certificate that proves the server's identity. "),
        ("0.0.0.0", {"certificate": Path("c")}, True, None),
    ],
)
def test_unprotected_server_logs_one_warning(host, settings, asks, text, caplog):
    warn_if_open(host, TlsSection(**settings), requires_login=asks)
    if text is None:
        assert caplog.messages == []
    else:
        [line] = caplog.messages
        assert re.search(text, line)


def test_warning_covers_metrics_that_expose_topic_names(caplog):
    with_certificate = TlsSection(certificate=Path("c"))
    for host in ("0.0.0.0", "127.0.0.1"):
        warn_if_open(
            host, with_certificate, requires_login=True, missing_for_names="a token for metrics"
        )
    [line] = caplog.messages
    assert "without a token for metrics: any client that reaches it can list the names of" in line


def test_expiring_certificate_logs_a_warning(tmp_path, caplog):
    certificates = Certificates(tmp_path)
    now = time.time()
    lasts = certificates.file("lasts", days=60)
    assert certificate_expiry(lasts) == pytest.approx(now + 60 * 86_400, abs=60)
    assert certificate_expiry(certificates.file("over", days=EXPIRED_DAYS)) == 0
    assert ca_expiry(certificates.ca) > now + 60 * 86_400
    ExpiryWatch(certificates.section(lasts)).check()
    assert not caplog.records
    watch = ExpiryWatch(certificates.section(certificates.file("soon", days=13)))
    watch.check()
    watch.check()  # no second warning
    [warning] = [record.getMessage() for record in caplog.records]
    assert "soon.pem expires in 13 days" in warning
    assert "dledger cert create --dir" in warning
    ExpiryWatch(certificates.section(certificates.file("over", days=EXPIRED_DAYS))).check()
    assert "over.pem has expired" in caplog.records.pop().getMessage()
    assert days_left(certificates.section(lasts)) == 59
    assert days_left(TlsSection()) is None
    section = certificates.section(lasts)
    lasts.write_text("half written")
    assert days_left(section) == 0
    ExpiryWatch(TlsSection()).check()
    ExpiryWatch(TlsSection(certificate=tmp_path / "missing.pem")).check()
    assert len(caplog.records) == 1


@pytest.mark.parametrize(("days", "left"), [(5.5, 5), (EXPIRED_DAYS, 0)])
def test_the_ca_that_signed_a_certificate_counts_even_beside_its_successor(tmp_path, days, left):
    certificates = Certificates(tmp_path)
    successor, certificates.authority = certificates.authority, make_ca("cluster", days=days)
    certificates.ca.write_bytes(successor.certificate + certificates.authority.certificate)
    assert days_left(certificates.section()) == left
    certificates.authority = successor
    assert days_left(certificates.section(certificates.file("renewed"))) == 59
    stranger = Certificates(tmp_path / "other").file()
    assert days_left(certificates.section(stranger)) == 59
