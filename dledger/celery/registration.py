"""Tells kombu what `dledger://` is.

kombu has entry points for serializers only, and loads them whenever it is imported. So this poses
as one: it returns what is registered already for the name, and enters the transport on its way.
"""

from __future__ import annotations

from typing import Final

from kombu.transport import TRANSPORT_ALIASES

SCHEMES: Final = ("dledger", "dledgers")  # the second one: with TLS

for scheme in SCHEMES:
    TRANSPORT_ALIASES.setdefault(scheme, "dledger.celery.transport:Transport")


def _same(text: bytes | str) -> bytes | str:
    return text


# Encoder, decoder, content type, encoding: bytes as they are.
SERIALIZER: Final = (_same, _same, "application/x-dledger", "binary")
