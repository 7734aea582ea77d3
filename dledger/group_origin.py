"""The origin of a broker group, which tells its replicas from those of another restore. No I/O.

Each host restores a backup on its own, so the hosts cannot agree on a random group ID, and two
restores can assign the same names and incarnations. Restores of different logs differ in their
restore ID. Repeated restores of one log differ in the data directories of their initial members:
any two majorities share an initial member, and each knows another directory for it.
"""

from __future__ import annotations

from typing import Final

import msgspec

# A restore sets the term from the clock, one per second. Elections rarely open so wide a gap.
RESTORE_TERM_GAP: Final = 60


def is_before_restore(term: int, later_term: int) -> bool:
    """Return whether a restore is likely to lie between two terms. Term 0 means unknown."""
    return 0 < term <= later_term - RESTORE_TERM_GAP


class GroupOrigin(msgspec.Struct, frozen=True, rename="camel"):
    """The restore that created a broker group.

    Attributes:
        restore_id: A digest of the restored log and members. Empty if the broker group began with
            an empty log, or was restored by version 0.2 or older.
        directories: The known directory IDs of the restored replicas, by incarnation.
    """

    restore_id: str = ""
    directories: dict[int, str] = {}

    def __hash__(self) -> int:
        return hash(self.restore_id)  # keeps the result of `Admin.replicas` hashable

    def for_new_directory(self, incarnation: int, directory_id: str) -> GroupOrigin:
        """Return the origin to store at a replica's first start."""
        # A replica that joins later has received the directories from its leader.
        is_restored = self.restore_id and not self.directories
        return GroupOrigin(self.restore_id, {incarnation: directory_id}) if is_restored else self

    def conflict(self, other: GroupOrigin) -> str | None:
        """Return why two replicas cannot belong to one broker group, or None."""
        if bool(self.restore_id) != bool(other.restore_id):
            return "one of them has missed a restore, or has lost its data since"
        if self.restore_id != other.restore_id:
            return "they were restored from different backups, or with different times or replicas"
        if any(other.directories.get(key, own) != own for key, own in self.directories.items()):
            return "the backup was restored again, but not on all hosts"
        return None

    def is_ambiguous(self, other: GroupOrigin) -> bool:
        """Return whether no directory shows that two restored replicas are of the same restore."""
        is_restored = bool(self.restore_id and other.restore_id)
        return is_restored and self.directories.keys().isdisjoint(other.directories)

    def merged(self, other: GroupOrigin) -> GroupOrigin:
        """Return what two replicas of one broker group know together."""
        directories = self.directories | other.directories
        return GroupOrigin(self.restore_id or other.restore_id, directories)
