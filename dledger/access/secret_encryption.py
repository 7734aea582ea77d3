"""Secrets in a form in which they may be stored: readable by the servers of one cluster only."""

from __future__ import annotations

import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dledger.errors import ConfigError

_NONCE_BYTES = 12


def seal(key: bytes, user: str, secret: str) -> bytes:
    """Returns a user's secret, encrypted; each time another text."""
    nonce = os.urandom(_NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, secret.encode(), user.encode())


def unseal(key: bytes, user: str, sealed: bytes) -> str:
    """Returns the secret again.

    Raises:
        ConfigError: It was sealed by another key, or for another user.
    """
    nonce, text = sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:]
    try:
        return AESGCM(key).decrypt(nonce, text, user.encode()).decode()
    except InvalidTag:
        rule = "is not the one by which the users' secrets were stored"
        raise ConfigError("seal_key", "(hidden)", rule) from None
