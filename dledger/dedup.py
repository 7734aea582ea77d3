"""The rules for deduplication ids. No I/O."""

from __future__ import annotations

from typing import Final

from dledger.errors import MessageRejectedError

ID_LENGTH_MAX: Final = 256
UNIQUE_KEY_BYTES_MAX: Final = 128  # of a message with an id, whose record holds the key
# The log has only digests of ids. From an administrator, this prefix and a digest in hexadecimal
# stand for the id of that digest. From others they do not, because it may be another topic's.
DIGEST_ID_PREFIX: Final = "dledger-digest:"


def check_dedup_id(dedup_id: object) -> str:
    """Return a deduplication id after checking it.

    Raises:
        MessageRejectedError: The id is not a string of 1 to 256 printable characters.
    """
    if not isinstance(dedup_id, str):
        raise MessageRejectedError(
            f"a deduplication id must be a string, not {type(dedup_id).__name__}: use str(...)"
        )
    if not (0 < len(dedup_id) <= ID_LENGTH_MAX and dedup_id.isprintable()):
        raise MessageRejectedError(
            f"invalid deduplication id {dedup_id[:40]!r}: expected 1 to {ID_LENGTH_MAX} "
            "printable characters"
        )
    return dedup_id
