"""Generator of the reference of exceptions."""

from __future__ import annotations

import inspect
from typing import Final

from dledger import errors
from docs.generators import docstrings
from docs.generators.docstrings import one_line
from docs.generators.markdown import anchor, join, table

INTRODUCTION: Final = """# Errors

All exceptions are in `dledger.errors` and derive from `dledger.DLedgerError`. Two attributes tell
you what to do next:

| Attribute | If true | If false |
| --- | --- | --- |
| `definite` | The operation had no effect and never will. | The operation may have taken effect. |
| `retryable` | The same call may succeed later. | Fix the cause before you call again. |

Always read `definite` from the exception that you caught. An error that is normally definite is not
if an earlier attempt of the same call got no response.

A producer has usually retried for `send_timeout_s` before it raises. See also
[handling a failed send](../how-to/send.md#handle-a-failed-send) and the
[exit codes](cli.md#exit-codes) of commands."""
# An exception is in the first section that names one of its base classes.
SECTIONS: Final = {
    "Client errors": errors.ClientError,
    "Rejected requests": errors.RequestError,
    "Storage errors": errors.StoreError,
    "Replication errors": errors.ReplicationError,
    "Other errors": errors.DLedgerError,
}


def pages() -> dict[str, str]:
    """Return the page of exceptions."""
    sections: dict[str, list[str]] = {title: [] for title in SECTIONS}
    for kind in vars(errors).values():
        if inspect.isclass(kind) and issubclass(kind, errors.DLedgerError):
            title = next(title for title, base in SECTIONS.items() if issubclass(kind, base))
            sections[title].append(_exception(kind))
    blocks = (join(f"## {title}", *entries) for title, entries in sections.items())
    return {"errors.md": join(INTRODUCTION, *blocks)}


def _exception(kind: type[errors.DLedgerError]) -> str:
    docstring = docstrings.parse(kind)
    varies = kind is not errors.DLedgerError and "definite" in (kind.__doc__ or "")
    facts = [
        f"Definite: {'depends' if varies else _yes_or_no(kind.definite)}.",
        f"Retryable: {_yes_or_no(kind.retryable)}.",
    ]
    bases = [base.__name__ for base in kind.__bases__ if issubclass(base, errors.DLedgerError)]
    if bases:
        facts.append(f"Derives from {' and '.join(f'[`{b}`](#{anchor(b)})' for b in bases)}.")
    attributes = ((f"`{name}`", text) for name, text in docstring.attributes().items())
    return join(
        f"### {kind.__name__}",
        one_line(docstring.text),
        " ".join(facts),
        table(("Attribute", "Meaning"), attributes),
    )


def _yes_or_no(value: bool) -> str:
    return "yes" if value else "no"
