"""Settings of one replica's Raft node."""

from __future__ import annotations

from dataclasses import dataclass

from dledger.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class RaftConfig:
    """Timing and limits. The defaults suit replicas within a few milliseconds of each other.

    Attributes:
        heartbeat_ms: Interval of the leader's heartbeats.
        commit_notice_ms: The leader tells followers about a commit after this time, if no new
            entries have told them before.
        apply_delay_ms: A follower collects committed entries for this long and applies them
            together. So does a leader with messages that nobody waits to read.
        spare_delay_ms: Followers that a commit does not need get new entries at this interval,
            together. 0: each at once.
        spare_patience_ms: All followers get entries at once when a commit takes longer than this.
        election_timeout_min_ms: A follower that hears nothing from the leader stands for election
            after a random time of at least this, or within 60 ms when the connection closes.
        election_timeout_max_ms: … and at most this.
        check_quorum_ms: A leader steps down if no majority has answered for this long.
        reset_election_max_ms: When the connection to the leader closes, a follower asks for votes
            after a random time of at most this.
        proposal_timeout_ms: A write that no majority has confirmed after this time ends with an
            unknown outcome.
        retransmit_ms: Entries are sent again to a follower that made no progress for this long.
        entry_bytes_max: Largest log entry.
        append_bytes_max: Entries that are sent in one message, unless a single one is larger.
        window_bytes: Entries that are sent to a follower before it has confirmed them.
        pending_bytes_max: Entries that the leader has proposed and not committed; more are refused.
        apply_bytes_max: Entries that are applied in one turn of the event loop.
        apply_count_max: The same as a number of entries.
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
