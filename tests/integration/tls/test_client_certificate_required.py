"""Every client and command fails fast without a required client certificate.

With TLS 1.3, the server checks the certificate after the client considers the handshake complete.
"""

import pytest

from cli.errors import ExitCode
from cli.main import run
from dledger import Admin, Message, Producer, PushConsumer, TlsConfig
from dledger.client.config import (
    AdminConfig,
    ProducerConfig,
    PushConsumerConfig,
    SessionConfig,
)
from dledger.errors import NotAdmittedError, SendFailedError
from dledger.testing import LocalCluster
from tests.support.certificates import Certificates

WANTS = "requires a client certificate"


def test_missing_client_certificate_is_reported_immediately(tmp_path, monkeypatch, capsys):
    certificates = Certificates(tmp_path)
    optional = certificates.section(mode="permissive")
    monkeypatch.setattr(LocalCluster, "_nameserver_settings", lambda _: {"tls": optional})
    tls = {
        "certificate": str(certificates.file()),
        "ca": str(certificates.ca),
        "client_certificates": "required",
    }
    with LocalCluster(replicas=1, settings={"tls": tls}) as running:
        running.create_topic("t")
        monkeypatch.setenv("DLEDGER_NAMESERVER", running.nameserver)
        me = TlsConfig(ca=certificates.ca)
        session = SessionConfig(operation_timeout_s=1000.0)  # longer than any test may take
        sending = ProducerConfig(session=session, send_timeout_s=1000.0)
        asking, reading = AdminConfig(session=session), PushConsumerConfig(session=session)
        with (
            Producer("p", tls=me, config=sending) as producer,
            pytest.raises(SendFailedError, match=WANTS),
        ):
            producer.send(Message("t", b"x"))
        with Admin(tls=me, config=asking) as admin, pytest.raises(NotAdmittedError, match=WANTS):
            admin.topic("t")
        with pytest.raises(NotAdmittedError, match=WANTS):
            PushConsumer("g", subscriptions={"t": "*"}, tls=me, config=reading).start()

        monkeypatch.setenv("DLEDGER_TLS_CA", str(certificates.ca))
        for line in ("status", "doctor", "topic list", "consume t --group g"):
            assert run(line.split()) == ExitCode.FAILED
            assert WANTS in capsys.readouterr().err, line
        monkeypatch.setenv("DLEDGER_TLS_CERTIFICATE", str(certificates.file("client")))
        for line in ("status", "doctor", "topic list"):
            assert run(line.split()) == ExitCode.DONE, capsys.readouterr()
