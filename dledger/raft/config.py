"""Settings of one replica's Raft node."""

from __future__ import annotations

from dataclasses import dataclass

from dledger.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class RaftConfig:
    """Raft timeouts and limits. The defaults suit replicas a few milliseconds apart.

    Attributes:
        heartbeat_ms: Interval between the leader's heartbeats.
        commit_notice_ms: The leader broadcasts a new commit index after this time, unless new
            entries have already carried it.
        apply_delay_ms: How long a follower collects committed entries to apply them in one batch.
            The leader does the same with messages that no consumer is waiting for.
        spare_delay_ms: Interval at which followers outside the quorum receive new entries. 0 sends
            every entry immediately.
        spare_patience_ms: If a commit takes longer than this, all followers receive entries
            immediately.
        election_timeout_min_ms: Lower bound of the random time without contact from the leader
            after which a follower starts an election.
        election_timeout_max_ms: Upper bound of that time.
        check_quorum_ms: The leader steps down if no majority has responded for this long.
        reset_election_max_ms: Upper bound of the random delay before an election when the
            connection to the leader closes.
        proposal_timeout_ms: A write that is not committed within this time fails with an unknown
            outcome.
        retransmit_ms: Entries are resent to a follower that has made no progress for this long.
        entry_bytes_max: Maximum size of a log entry.
        append_bytes_max: Maximum bytes of entries per message. A larger entry is sent alone.
        window_bytes: Maximum unacknowledged bytes per follower.
        pending_bytes_max: Maximum bytes of uncommitted proposals. Further proposals are refused.
        apply_bytes_max: Maximum bytes applied in one event loop iteration.
        apply_count_max: Maximum entries applied in one event loop iteration.
    """

    heartbeat_ms: int = 75
    commit_notice_ms: int = 25
    apply_delay_ms: int = 25
    spare_delay_ms: int = 25
    spare_patience_ms: int = 5
    election_timeout_min_ms: int = 300
    election_timeout_max_ms: int = 600
    check_quorum_ms: int = 900
    reset_election_max_ms: int = 60
    proposal_timeout_ms: int = 5_000
    retransmit_ms: int = 1_000
    entry_bytes_max: int = 6 * 1024 * 1024
    append_bytes_max: int = 1024 * 1024
    window_bytes: int = 8 * 1024 * 1024
    pending_bytes_max: int = 64 * 1024 * 1024
    apply_bytes_max: int = 4 * 1024 * 1024
    apply_count_max: int = 16_384

    def __post_init__(self) -> None:
        if self.spare_delay_ms < 0:
            raise ConfigError("spare_delay_ms", self.spare_delay_ms, "must not be negative")
        for name, value in vars(self).items():
            if value <= 0 and name != "spare_delay_ms":
                raise ConfigError(name, value, "must be greater than 0")
        if self.election_timeout_min_ms <= 3 * self.heartbeat_ms:
            raise ConfigError(
                "election_timeout_min_ms",
                self.election_timeout_min_ms,
                f"must exceed three heartbeats ({3 * self.heartbeat_ms} ms)",
            )
        if self.election_timeout_max_ms <= self.election_timeout_min_ms:
            raise ConfigError(
                "election_timeout_max_ms",
                self.election_timeout_max_ms,
                "must exceed election_timeout_min_ms",
            )
        if self.check_quorum_ms <= self.election_timeout_min_ms:
            raise ConfigError(
                "check_quorum_ms",
                self.check_quorum_ms,
                "must exceed election_timeout_min_ms",
            )
