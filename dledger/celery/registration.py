"""Registration of the `dledger://` and `dledgers://` URL schemes with kombu.

kombu has no entry point for transports, but it loads all serializer entry points on import. This
module therefore poses as a pass-through serializer and registers the transport as a side effect.
"""

from __future__ import annotations

from typing import Final

from kombu.transport import TRANSPORT_ALIASES

SCHEMES: Final = ("dledger", "dledgers")  # "dledgers" uses TLS

for scheme in SCHEMES:
    TRANSPORT_ALIASES.setdefault(scheme, "dledger.celery.transport:Transport")


def _same(text: bytes | str) -> bytes | str:
    return text


# Encoder, decoder, content type and encoding of the pass-through serializer.
SERIALIZER: Final = (_same, _same, "application/x-dledger", "binary")
