"""Detection of a cluster's recovery from faults. No I/O."""

from __future__ import annotations

from cli.cluster.status import ClusterStatus, GroupStatus


class Recovery:
    """Tracker that decides from status polls whether all processes are up and caught up.

    A replica has caught up when it has applied the leader's commit index from the first poll in
    which its whole broker group responded. The target is fixed because some clients keep writing,
    so followers always lag a little.
    """

    def __init__(self) -> None:
        self._target_indexes: dict[str, int] = {}

    def is_done(self, status: ClusterStatus) -> bool:
        """Process one status poll and return whether the cluster has recovered."""
        groups = [self._has_caught_up(group) for group in status.groups]
        return bool(groups) and all(groups) and all(each.alive for each in status.nameservers)

    def _has_caught_up(self, group: GroupStatus) -> bool:
        if group.leader is None or not all(replica.answers for replica in group.replicas):
            return False
        wanted = self._target_indexes.setdefault(
            group.name, group.replica(group.leader).commit_index or 0
        )
        return all((replica.applied_index or 0) >= wanted for replica in group.replicas)
