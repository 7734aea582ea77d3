"""Encryption of stored user secrets with the cluster's seal key (AES-GCM)."""

from __future__ import annotations

import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dledger.errors import ConfigError

_NONCE_BYTES = 12


def seal(key: bytes, user: str, secret: str) -> bytes:
    """Encrypt a user's secret with a random nonce, bound to the user name."""
    nonce = os.urandom(_NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, secret.encode(), user.encode())


def unseal(key: bytes, user: str, sealed: bytes) -> str:
    """Decrypt a user's secret.

    Raises:
        ConfigError: The secret was encrypted with another key or for another user.
    """
    nonce, text = sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:]
    try:
        return AESGCM(key).decrypt(nonce, text, user.encode()).decode()
    except InvalidTag:
        rule = "is not the key that encrypted the stored user secrets"
        raise ConfigError("seal_key", "(hidden)", rule) from None
