"""An in-process cluster for application tests: `LocalCluster` and `AsyncLocalCluster`.

This is the only part of `dledger` that imports the server packages, which ship in the same
distribution. Its names are imported on first use, because every pytest run loads the plugin in this
package, even if no test needs a cluster.
"""

lazy from dledger.testing.async_cluster import AsyncLocalCluster
lazy from dledger.testing.cluster import LocalCluster, Partition

__all__ = ["AsyncLocalCluster", "LocalCluster", "Partition"]
