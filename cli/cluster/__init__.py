"""Management of the server processes of `dledger up` and `dledger cluster`."""

from cli.cluster.host import STOP_GRACE_S
from cli.cluster.local import START_TIMEOUT_S, LocalCluster
from cli.cluster.ports import check_port_free, free_port_base

__all__ = ["START_TIMEOUT_S", "STOP_GRACE_S", "LocalCluster", "check_port_free", "free_port_base"]
