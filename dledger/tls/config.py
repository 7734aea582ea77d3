"""TLS settings: the `[tls]` section of servers and the `tls=` argument of clients."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from dledger.arguments import check_fields
from dledger.errors import ConfigError

Mode = Literal["disabled", "permissive", "enforcing"]

VARIABLE = "DLEDGER_TLS"
_TRUE, _FALSE = frozenset({"1", "true", "yes", "on"}), frozenset({"", "0", "false", "no", "off"})


@dataclass(frozen=True, kw_only=True)
class TlsSection:
    """TLS settings for all ports.

    The Raft port uses TLS only if `ca` is set. Files are reloaded when they change. See
    [security](security.md).

    Attributes:
        mode: `disabled`: plain text only. `permissive`: TLS and plain text on the same port.
            `enforcing`: TLS only.
        certificate: PEM file with this server's certificate, followed by any intermediate
            certificates. By default the server generates a self-signed certificate. RocketMQ's Java
            clients and its 5.x Go client accept it; dledger's clients refuse it unless `verify` is
            off.
        key: PEM file with the private key, if it is not in the certificate file.
        ca: PEM file with the cluster's CA certificates. If set, this server connects to other
            replicas and nameservers with TLS and verifies their certificates. Only `enforcing`
            rules out plain text.
        client_certificates: Whether TLS clients may or must present a certificate signed by `ca`.
        raft: Like `mode`, for the Raft port. With TLS, both sides must present a certificate signed
            by `ca`. Only `enforcing` keeps out unauthenticated peers. Defaults to `mode` if `ca` is
            set, otherwise to `disabled`.
    """

    mode: Literal["disabled", "permissive", "enforcing"] = "permissive"
    certificate: Path | None = None
    key: Path | None = None
    ca: Path | None = None
    client_certificates: Literal["none", "optional", "required"] = "none"
    raft: Mode | None = None

    def __post_init__(self) -> None:
        if self.key is not None and self.certificate is None:
            raise ConfigError("key", str(self.key), "needs the certificate that it belongs to")
        if self.ca is not None and self.certificate is None:
            rule = "needs a certificate to present to peers; `dledger cert create` creates both"
            raise ConfigError("ca", str(self.ca), rule)
        if self.client_certificates != "none" and self.ca is None:
            rule = "needs ca to verify client certificates"
            raise ConfigError("client_certificates", self.client_certificates, rule)
        if self.raft not in (None, "disabled") and self.ca is None:
            raise ConfigError("raft", self.raft, "needs ca to verify the other replicas")

    @property
    def raft_mode(self) -> Mode:
        """The effective mode of the Raft port."""
        if self.raft is not None:
            return self.raft
        return "disabled" if self.ca is None else self.mode

    def for_dialing(self, mode: Mode | None = None) -> TlsConfig | None:
        """Return the TLS settings for outgoing connections, or None for plaintext.

        Args:
            mode: Mode for this kind of connection. Defaults to `self.mode`.
        """
        if self.ca is None or (mode or self.mode) == "disabled":
            return None
        return TlsConfig(ca=self.ca, certificate=self.certificate, key=self.key)


@dataclass(frozen=True, kw_only=True)
class TlsConfig:
    """TLS settings of a client. Files are reloaded when they change.

    Attributes:
        ca: PEM file with the CA certificates to trust. Defaults to the system's trust store.
        certificate: PEM file with the client certificate, for servers that request one.
        key: PEM file with the private key, if it is not in the certificate file.
        verify: Whether to verify the server's certificate and host name. `False` protects against
            eavesdropping, but not against impersonation of the server.
        plain_too: Fall back to plain text with servers that have no certificate signed by `ca` yet.
            Use only while migrating a cluster to TLS: a man in the middle can force the fallback.
    """

    ca: str | Path | None = None
    certificate: str | Path | None = None
    key: str | Path | None = None
    verify: bool = True
    plain_too: bool = False

    def __post_init__(self) -> None:
        check_fields(self)
        if self.key is not None and self.certificate is None:
            raise ConfigError("key", str(self.key), "needs the certificate that it belongs to")
        if self.ca is not None and not self.verify:
            raise ConfigError("ca", str(self.ca), "has no effect with verify = False")


def client_tls(
    given: TlsConfig | bool | None = None, environ: Mapping[str, str] | None = None
) -> TlsConfig | None:
    """Resolve a client's TLS settings. Return None for plaintext.

    Args:
        given: `True` enables TLS with the defaults. `None` reads the environment: `DLEDGER_TLS` is
            `1`, `permissive` (allow plaintext fallback) or `unverified`. `DLEDGER_TLS_CA`,
            `DLEDGER_TLS_CERTIFICATE` and `DLEDGER_TLS_KEY` name files, and each also enables TLS.
        environ: Defaults to `os.environ`.

    Raises:
        ConfigError: The settings are invalid or contradictory.
    """
    environ = os.environ if environ is None else environ
    if isinstance(given, TlsConfig):
        return given
    if given == 0:  # also False
        return None
    word = environ.get(VARIABLE, "").strip().lower()
    if word not in _TRUE | _FALSE | {"permissive", "unverified"}:
        raise ConfigError(VARIABLE, word, "must be 1, 0, permissive or unverified")
    files = {
        name: environ.get(f"{VARIABLE}_{name.upper()}") or None
        for name in ("ca", "certificate", "key")
    }
    if given is None and ((word in _FALSE and word) or not (word or any(files.values()))):
        return None
    return TlsConfig(**files, verify=word != "unverified", plain_too=word == "permissive")
