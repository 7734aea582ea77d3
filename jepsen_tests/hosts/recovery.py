"""Whether a cluster has recovered from its faults. Pure."""

from __future__ import annotations

from cli.cluster.status import ClusterStatus, GroupStatus


class Recovery:
    """Follows the looks at a cluster until all its processes answer and have caught up.

    Caught up means: a replica has applied what its leader had committed at the first look that
    found the whole group. Some clients go on writing, and then a follower never has everything.
    """

    def __init__(self) -> None:
        self._wanted: dict[str, int] = {}

    def is_done(self, status: ClusterStatus) -> bool:
        """Takes one more look."""
        groups = [self._has_caught_up(group) for group in status.groups]
        return bool(groups) and all(groups) and all(each.alive for each in status.nameservers)

    def _has_caught_up(self, group: GroupStatus) -> bool:
        if group.leader is None or not all(replica.answers for replica in group.replicas):
            return False
        wanted = self._wanted.setdefault(group.name, group.replica(group.leader).commit_index or 0)
        return all((replica.applied_index or 0) >= wanted for replica in group.replicas)
