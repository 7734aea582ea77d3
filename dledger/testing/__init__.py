"""An in-process cluster for application tests: `LocalCluster` and `AsyncLocalCluster`.

This is the only part of `dledger` that imports the server packages, which ship in the same
distribution. Its names are imported on first use, because every pytest run loads the plugin in this
package, even if no test needs a cluster.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dledger.testing.async_cluster import AsyncLocalCluster
    from dledger.testing.cluster import LocalCluster, Partition

__all__ = ["AsyncLocalCluster", "LocalCluster", "Partition"]

_EXPORTS = {
    "AsyncLocalCluster": "dledger.testing.async_cluster",
    "LocalCluster": "dledger.testing.cluster",
    "Partition": "dledger.testing.cluster",
}


def __getattr__(name: str) -> object:
    if name not in _EXPORTS:
        raise AttributeError(f"module 'dledger.testing' has no attribute {name!r}")
    return getattr(import_module(_EXPORTS[name]), name)
