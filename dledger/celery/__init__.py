"""Celery's and kombu's transport: `broker_url = "dledger://host:9876"`. See docs/celery.md.

Who imports kombu knows that URL already (`alias`, an entry point); nothing else needs to be set.
`names`, `options` and `payload` decide without I/O; `link` is a process's way to the cluster, which
`feeding`, `holding` and `tails` use on its loop; `channel` and `transport` are what kombu sees.
"""

from __future__ import annotations

# Applications that use kombu without Celery import this package to register the URL scheme.
from dledger.celery import registration as registration

__all__ = ["Transport"]


def __getattr__(name: str) -> object:
    if name == "Transport":
        from dledger.celery.transport import Transport

        return Transport
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
