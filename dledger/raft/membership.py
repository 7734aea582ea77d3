"""A replica's durable membership state: configurations, its identity and known peers.

The latest configuration in the log is in effect, committed or not. A change is proposed only after
the previous one is committed, so truncating an uncommitted configuration restores its predecessor.

Start-up does not scan the log. Each configuration is saved, with its index and term, *before* its
entry is written, and start-up drops those whose entries are missing. A committed configuration is
never dropped: it may have come with a snapshot, ahead of the log.

Each data directory has a random ID. Peers record it on first contact, so they detect and refuse a
replica that returns with an emptied directory under its old name. They also refuse a replica of
another restore, or one that has missed a forced switch; see `dledger.group_origin`.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from dledger.errors import (
    ForeignReplicaError,
    PeerRefusedError,
    ReplicaRemovedError,
    ReplicaReplacedError,
    ReplicaSupersededError,
    StoreError,
)
from dledger.group_origin import ForcedSwitch, GroupOrigin, LogPosition
from dledger.raft.interfaces import Identity, LogStorage, PeerEndpoint
from dledger.raft.member_configuration import (
    CONFIGURATION_TYPE,
    MEMBERS_MAX,
    Configuration,
    Member,
    decode_entry,
)
from dledger.raft.peer_addresses import PeerAddresses

logger = logging.getLogger(__name__)

_VERSION = 1
# Replaces the version once the feature level has been raised. The first release has no feature
# levels, but refuses to start if this field is not a number.
_WITH_LEVEL = "level"
HOW_TO_REBUILD = "rebuild it with `dledger replica rebuild`"
_SUPERSEDED = "a forced switch has continued the broker group without the end of this replica's log"


class _Stored(msgspec.Struct, array_like=True, kw_only=True):
    version: int | str
    replica_id: str
    incarnation: int
    directory_id: str
    committed: Configuration
    pending: list[Configuration]
    met: dict[str, tuple[int, str]]  # incarnation and directory ID of each peer
    removed: str  # why this replica is fenced; empty if it is not
    origin: GroupOrigin | None = GroupOrigin()  # None until a peer reports it
    successor: GroupOrigin | None = None  # the generation that has superseded this replica


class Membership:
    """A replica's identity and its committed and uncommitted Raft configurations."""

    def __init__(
        self,
        log: LogStorage,
        replica_id: str,
        bootstrap: Configuration,
        *,
        incarnation: int = 0,
        origin: GroupOrigin | None = None,
        directory_id: str,
        configured: Configuration | None = None,
    ) -> None:
        """Load the stored membership state, or create it durably for a new data directory.

        Args:
            log: This replica's log.
            replica_id: This replica's name.
            bootstrap: The initial configuration, or the one given to a joining replica. Any
                configuration in the log overrides it.
            incarnation: The incarnation of a joining replica. Used only for a new directory.
            origin: The broker group's origin, if known. Used only for a new directory.
            directory_id: The ID to give a new directory.
            configured: The replica addresses in the local settings. See `peer_addresses`.

        Raises:
            StoreError: The directory belongs to another replica or cannot be written.
            ReplicaRemovedError: This replica was removed from its group.
            ReplicaSupersededError: This replica must rejoin after a forced switch.
        """
        self._log = log
        self._unconfigured_peers: dict[
            str, Member
        ] = {}  # peers from configurations not received yet
        self._is_dirty = False  # a truncation has not been saved yet
        data = log.members
        if data is None:
            self._stored = _Stored(
                version=_VERSION,
                replica_id=replica_id,
                incarnation=incarnation,
                directory_id=directory_id,
                committed=bootstrap,
                pending=[],
                met={},
                removed="",
                origin=origin and origin.for_new_directory(incarnation, directory_id),
            )
            self._save()
        else:
            self._stored = _open(data, replica_id, bootstrap)
            self._drop_unwritten()
        if self._stored.removed:
            raise ReplicaRemovedError(self._stored.removed)
        if self._stored.successor:
            raise ReplicaSupersededError(f"{_SUPERSEDED}: {HOW_TO_REBUILD}")
        self._level = 0
        self._addresses = PeerAddresses(
            replica_id,
            self._stored.incarnation,
            Configuration(members=()) if configured is None else configured,
        )

    def _drop_unwritten(self) -> None:
        """Drop uncommitted configurations whose entries are not in the log."""
        log, stored = self._log, self._stored
        kept = [
            found
            for found in stored.pending
            if found.index > stored.committed.index
            # Compacted entries were committed.
            and (found.index < log.first_index or log.term_at(found.index) == found.term)
        ]
        if len(kept) < len(stored.pending):
            stored.pending = kept
            self._save()

    # --- Queries --------------------------------------------------------------------------------

    @property
    def identity(self) -> Identity:
        """This replica's identity."""
        stored = self._stored
        me = self.current.member(stored.replica_id)
        address, raft_address = self._addresses.advertised(stored.replica_id)
        return Identity(
            stored.replica_id,
            stored.incarnation,
            stored.directory_id,
            raft_address or ("" if me is None else me.raft_address),
            founders=_founders(stored.committed),
            address=address,
            origin=stored.origin,
            met=stored.met,
        )

    @property
    def current(self) -> Configuration:
        """The configuration in effect: the latest one in the log."""
        pending = self._stored.pending
        return pending[-1] if pending else self._stored.committed

    @property
    def committed(self) -> Configuration:
        """The latest configuration known to be committed."""
        return self._stored.committed

    @property
    def is_settled(self) -> bool:
        """Whether the current configuration is known to be committed."""
        return not self._stored.pending

    @property
    def is_voter(self) -> bool:
        """Whether this replica is a voter in the current configuration.

        A configuration from before a forced switch does not count, or its voters could elect a
        second leader in the new generation.
        """
        stored = self._stored
        if stored.origin and self.current.term <= stored.origin.kept_term:
            return False
        me = self.current.member(stored.replica_id)
        return me is not None and me.is_voter and me.incarnation == stored.incarnation

    def peers(self) -> dict[str, Member]:
        """Return the other members of every configuration that may still take effect.

        This includes a replica that an uncommitted configuration removes: it may become the next
        leader with a log that lacks the removal. It also includes admitted replicas from
        configurations not received yet: one of them may be the leader that sends the configuration.
        """
        found: dict[str, Member] = {}
        for configuration in self._all():
            for member in configuration.members:
                if member.id != self._stored.replica_id:
                    found[member.id] = member
        for guest in self._unconfigured_peers.values():
            if guest.incarnation >= self.current.next_incarnation:
                found[guest.id] = guest
        return dict(sorted(found.items()))

    def has_met(self, peer_id: str) -> bool:
        """Return whether this replica has ever admitted a peer's current incarnation."""
        member, met = self.peers().get(peer_id), self._stored.met.get(peer_id)
        return member is not None and met is not None and met[0] == member.incarnation

    def endpoints(self) -> dict[str, PeerEndpoint]:
        """Return the addresses of each peer."""
        return {
            peer_id: PeerEndpoint(
                member.incarnation, member.raft_address, self._addresses.others(member)
            )
            for peer_id, member in self.peers().items()
        }

    def reached(self, replica_id: str, raft_address: str) -> None:
        """Record the address at which a peer, or this replica, was reached."""
        self._addresses.reached(replica_id, raft_address)

    def moved(self) -> Member | None:
        """Return a member that was reached at a new address, with its new addresses, or None."""
        return self._addresses.moved(self.current)

    def _all(self) -> Iterator[Configuration]:
        yield self._stored.committed
        yield from self._stored.pending

    # --- Updates --------------------------------------------------------------------------------

    def append(self, configuration: Configuration) -> None:
        """Durably store a configuration whose entry is about to be written.

        Raises:
            DiskFullError: Nothing has changed.
            DiskFailureError: The log has failed.
        """
        if configuration.index <= self._stored.committed.index:
            return  # already received with a snapshot
        stored = self._stored
        before = stored.committed, stored.pending
        earlier = [found for found in stored.pending if found.index < configuration.index]
        if earlier:
            # A change is proposed only after the previous one is committed, so a new configuration
            # proves that its predecessor is committed. At most one is ever pending.
            stored.committed = earlier[-1]
        stored.pending = [configuration]
        try:
            self._save()
        except StoreError:
            stored.committed, stored.pending = before
            raise

    def truncated(self, index: int) -> bool:
        """Drop the configurations from `index` on. Return whether any were dropped.

        Call this after truncating the log. Start-up recovers from a crash between the two steps.

        Raises:
            DiskFullError: The configurations were dropped in memory only. `save_if_dirty` must
                succeed before the next log write, because start-up can recognize them as
                truncated only while their indexes are unused.
            DiskFailureError: The log has failed.
        """
        kept = [found for found in self._stored.pending if found.index < index]
        changed = len(kept) < len(self._stored.pending)
        if changed:
            self._stored.pending = kept
            self._is_dirty = True
            self._save()
        return changed

    def save_if_dirty(self) -> None:
        """Retry the save if `truncated` failed on a full disk.

        Raises:
            DiskFullError: The disk is still full. The caller must not write to the log.
            DiskFailureError: The log has failed.
        """
        if self._is_dirty:
            self._save()

    def settle(self, commit_index: int) -> bool:
        """Mark configurations up to `commit_index` as committed. Return whether there were any."""
        settled = [found for found in self._stored.pending if found.index <= commit_index]
        if not settled:
            return False
        del self._stored.pending[: len(settled)]
        self._stored.committed = settled[-1]
        return True

    def install(self, configuration: Configuration) -> None:
        """Durably store a snapshot's committed configuration and drop the uncommitted ones.

        The uncommitted configurations are about to be discarded with the log.

        Raises:
            DiskFullError: Nothing has changed.
            DiskFailureError: The log has failed.
        """
        stored = self._stored
        before = stored.committed, stored.pending
        if configuration.index > stored.committed.index:
            stored.committed = configuration
        stored.pending = []
        try:
            self._save()
        except StoreError:
            stored.committed, stored.pending = before
            raise

    def fence(self, reason: str) -> None:
        """Durably record that this replica must never rejoin its broker group."""
        self._stored.removed = reason
        self._save()

    def set_feature_level(self, level: int) -> None:
        """Record the broker group's feature level. Peers that do not support it are refused.

        Raises:
            StoreError: The members file could not be updated. The update keeps the first release of
                dledger, which has no feature levels, from starting on this directory.
        """
        self._level = level
        if level and self._stored.version != _WITH_LEVEL:
            self._stored.version = _WITH_LEVEL
            self._save()

    def _save(self) -> None:
        content = _encode(self._stored)
        if content != self._log.members:
            self._log.save_members(content)
        self._is_dirty = False

    # --- Generations ----------------------------------------------------------------------------

    def begin_generation(self, kept: LogPosition, now_ms: int, *, keeps_all: bool = False) -> None:
        """Durably record a forced switch that continues from this replica's log.

        Raises:
            StoreError: Nothing has changed.
        """
        directories = tuple(sorted(self._directories()))
        end = self._log.offset_end
        sure = self._log.offset_of(kept.commit_index + 1) if kept.commit_index < kept.index else end
        switch = ForcedSwitch(now_ms, kept, end, directories, end - sure, keeps_all)
        self._set_origin(self._origin.with_switch(switch))

    def has_missed_switch(self, origin: GroupOrigin) -> bool:
        """Return whether an origin has a later forced switch of this replica's broker group."""
        own = self._stored.origin or replace(origin, switches=())
        return origin.has_switched_from(own, self._directories())

    def follow(self, origin: GroupOrigin, position: LogPosition) -> bool:
        """Durably enter the generation of a missed forced switch. Return whether there was one.

        Args:
            origin: The origin that a peer or a nameserver reports.
            position: The end of this replica's log.

        Raises:
            ReplicaSupersededError: The switch may have dropped entries that this replica has. It
                must stop, and never takes part in its former generation again.
            StoreError: The members file cannot be written.
        """
        if not self.has_missed_switch(origin):
            return False
        stored = self._stored
        own = stored.origin or replace(origin, switches=())
        if all(switch.kept.covers(position) for switch in origin.switches_apart(own)):
            self._set_origin(origin.merged(own))
            return True
        stored.successor = origin
        self._save()
        raise ReplicaSupersededError(_SUPERSEDED)

    def yield_to(self, routed: GroupOrigin) -> None:
        """Handle a nameserver's report of a greater generation that `follow` does not apply to.

        Raises:
            ForeignReplicaError: It is another broker group of the same name.
            StoreError: The members file cannot be written.
        """
        own = self._stored.origin
        if own is None or routed.generation <= own.generation:
            return
        conflict = own.conflict(routed)
        if not conflict and routed.switched_ms > own.switched_ms:
            conflict = "this one has started with an empty data directory"
        if conflict:
            raise ForeignReplicaError(
                f"replica {self._stored.replica_id} and the latest leader that a nameserver knows "
                f"do not belong to the same broker group: {conflict}. If that broker group is in "
                f'use, {HOW_TO_REBUILD}; otherwise see the runbook "Replicas of different restores"'
                + _export_advice(own, routed)
            )
        if not own.is_ambiguous(routed):
            self._set_origin(own.merged(routed))  # another host was restored later

    @property
    def _origin(self) -> GroupOrigin:
        return self._stored.origin or GroupOrigin()

    def _directories(self) -> set[str]:
        return {self._stored.directory_id, *(each for _, each in self._stored.met.values())}

    def _set_origin(self, origin: GroupOrigin) -> None:
        stored = self._stored
        before = stored.origin, stored.met
        if origin.switched_ms != self._origin.switched_ms and origin.switches_apart(self._origin):
            # The new generation may assign the later incarnations again, to other directories.
            first_unsure = stored.committed.next_incarnation
            stored.met = {name: met for name, met in stored.met.items() if met[0] < first_unsure}
            self._unconfigured_peers = {}
        stored.origin = origin
        try:
            self._save()
        except StoreError:
            stored.origin, stored.met = before
            raise

    # --- Peer admission -------------------------------------------------------------------------

    def admit(self, peer: Identity, *, has_leader: bool = False) -> bool:
        """Check whether a peer may connect, and durably record its directory ID on first contact.

        Args:
            peer: The identity that the peer claims.
            has_leader: Whether this replica has a leader. Only then does it tell a replica of
                another origin to stop, so that a stray replica cannot stop a broker group. It never
                stops a replica that has stored entries since a later restore.

        Returns:
            Whether the peers have changed: this peer has moved, or belongs to a configuration that
            has not been received yet.

        Raises:
            ReplicaRemovedError: The peer's incarnation was removed from the group.
            ReplicaReplacedError: The peer's data directory has been replaced.
            ForeignReplicaError: The peer has another origin, and this replica has a leader.
            PeerRefusedError: The peer is unknown so far, has another origin or different initial
                members, or runs a release that is too old. Or only one of the two replicas has
                followed a forced switch.
        """
        if conflict := self._origin_conflict(peer):
            prevails = has_leader and not self._is_succeeded_by(peer)
            raise (ForeignReplicaError if prevails else PeerRefusedError)(
                f"replicas {peer.replica_id} and {self._stored.replica_id} do not belong to the "
                f"same broker group: {conflict}. If the broker group has a leader without one of "
                f"them, {HOW_TO_REBUILD}; otherwise see the runbook "
                '"Replicas of different restores"' + _export_advice(self._origin, peer.origin)
            )
        if self._is_of_other_group(peer):
            prevails = has_leader and peer.incarnation < self.current.next_incarnation
            raise (ForeignReplicaError if prevails else PeerRefusedError)(
                f"replicas {peer.replica_id} and {self._stored.replica_id} do not belong to the "
                "same broker group: one of them has started with an empty or a former data "
                "directory. Check that each has the right volume, and stop former replicas"
            )
        self._check_switches(peer)
        known = self.peers().get(peer.replica_id)
        committed = self._stored.committed
        if known is None or known.incarnation != peer.incarnation:
            if committed.index and committed.was_removed(peer.replica_id, peer.incarnation):
                raise ReplicaRemovedError(
                    f"replica {peer.replica_id} (incarnation {peer.incarnation}) was "
                    "removed from its broker group: to bring it back, "
                    f"{HOW_TO_REBUILD}"
                )
            self._admit_unconfigured(peer)
        if peer.level is not None and peer.level < self._level:
            raise PeerRefusedError(
                f"replica {peer.replica_id} runs a dledger version that is too old "
                "for its broker group's log: install the version that the other "
                "replicas run, or a later one"
            )
        incarnation, directory_id = self._stored.met.get(peer.replica_id, (None, ""))
        is_met = incarnation == peer.incarnation
        if is_met and directory_id != peer.directory_id:
            raise ReplicaReplacedError(
                (
                    f"replica {peer.replica_id} (incarnation {peer.incarnation}) has lost "
                    "its data directory, and with it its votes and acknowledged "
                    "messages; "
                )
                + HOW_TO_REBUILD
            )
        if peer.founders and _founders(committed) not in ((), peer.founders):
            raise PeerRefusedError(
                f"replica {peer.replica_id} was started with [[replicas]] "
                f"{', '.join(peer.founders)}, and this one with "
                f"{', '.join(_founders(committed))}: they must be the same"
            )
        if not is_met or self._origin_with(peer) != self._stored.origin:
            self._remember(peer)
        has_moved = self._addresses.record_advertised(
            peer, {self._stored.replica_id, *self.peers()}
        )
        return has_moved or known is None or known.incarnation != peer.incarnation

    def _is_succeeded_by(self, peer: Identity) -> bool:
        """Return whether a peer has stored entries since a later restore."""
        own, theirs = self._origin, peer.origin or GroupOrigin()
        return theirs.generation > own.generation and peer.last_term > theirs.restored_term

    def _check_switches(self, peer: Identity) -> None:
        """Refuse a peer of another generation, whose terms and members say nothing about this one.

        The refusal is temporary, because the replica that is behind learns of the switch from it.
        """
        if peer.level is None:
            return  # the response to a hello, which the peer has checked
        own, theirs = self._origin, peer.origin or GroupOrigin()
        if own.switched_ms != theirs.switched_ms:
            is_own = own.switched_ms < theirs.switched_ms
            raise PeerRefusedError(
                f"replica {self._stored.replica_id if is_own else peer.replica_id} has missed a "
                f"forced switch: if it does not rejoin by itself, {HOW_TO_REBUILD}"
            )

    def _is_of_other_group(self, peer: Identity) -> bool:
        """Return whether an unknown peer has met another directory under this replica's name.

        Two broker groups that began empty have equal origins. Their replicas would fence each
        other as replaced, whichever has the data.
        """
        stored = self._stored
        met = stored.met.get(peer.replica_id)
        if met == (peer.incarnation, peer.directory_id):
            return False
        if peer.to_directory_id in ("", stored.directory_id):
            return False
        if peer.incarnation >= self.current.next_incarnation and self._log.last_term:
            return True  # once admitted, it would take the place of a member
        if met is None:
            return False
        # If both incarnations differ, the peer may be a removed replica of this broker group.
        return met[0] == peer.incarnation or peer.to_incarnation == stored.incarnation

    def _origin_conflict(self, peer: Identity) -> str | None:
        own, theirs = self._stored.origin, peer.origin
        if own is None or theirs is None:
            return None
        is_met = self._stored.met.get(peer.replica_id) == (peer.incarnation, peer.directory_id)
        if is_met and not (own.restore_id and theirs.restore_id):
            return None  # version 0.2 drops the origin when it rewrites the members file
        conflict = own.conflict(theirs)
        is_removed = self._stored.committed.was_removed(peer.replica_id, peer.incarnation)
        if not conflict and is_removed and own.is_ambiguous(theirs):
            return "one of them was removed before its first start, or has missed a restore"
        return conflict

    def _origin_with(self, peer: Identity) -> GroupOrigin | None:
        own, theirs = self._stored.origin, peer.origin
        if peer.to_incarnation not in (None, self._stored.incarnation):
            return own  # the transport refuses this peer, which may be of another restore
        return own.merged(theirs) if own and theirs else own or theirs

    def _admit_unconfigured(self, peer: Identity) -> None:
        """Admit a replica whose incarnation is newer than the current configuration."""
        self._unconfigured_peers = {
            name: guest
            for name, guest in self._unconfigured_peers.items()
            if guest.incarnation >= self.current.next_incarnation and name != peer.replica_id
        }
        is_later = peer.incarnation >= self.current.next_incarnation and peer.raft_address
        # The incarnation of a superseded replica may be of a lost change, and be assigned again.
        if not is_later or peer.is_superseded or len(self._unconfigured_peers) >= MEMBERS_MAX:
            raise PeerRefusedError(
                f"unknown replica {peer.replica_id!r} (incarnation "
                f"{peer.incarnation}): not in this replica's Raft configuration"
            )
        self._unconfigured_peers[peer.replica_id] = Member(
            id=peer.replica_id,
            number=0,
            incarnation=peer.incarnation,
            raft_address=peer.raft_address,
            is_voter=False,
        )

    def _remember(self, peer: Identity) -> None:
        names = self.peers()
        met = {name: seen for name, seen in self._stored.met.items() if name in names}
        met[peer.replica_id] = (peer.incarnation, peer.directory_id)
        stored = self._stored
        before = stored.met, stored.origin
        stored.met, stored.origin = met, self._origin_with(peer)
        try:
            self._save()
        except StoreError:
            stored.met, stored.origin = before
            raise


def _export_advice(own: GroupOrigin, other: GroupOrigin | None) -> str:
    """Return a further sentence if a restore may have overruled a forced switch, or ""."""
    earlier, later = sorted((own, other or own), key=lambda origin: origin.generation)
    if not earlier.switches or earlier.restore_id == later.restore_id:
        return ""
    return ". If the restore lacks the forced switch, run `dledger site export` before a rebuild"


def _encode(stored: _Stored) -> bytes:
    return msgspec.msgpack.encode(stored)


def stored_configuration(data: bytes) -> Configuration:
    """Return the latest configuration in the content of a members file.

    Raises:
        StoreError: The data is malformed.
    """
    stored = _decode(data)
    return stored.pending[-1] if stored.pending else stored.committed


def stored_identity(data: bytes) -> Identity:
    """Return the identity of a members file's owner. Raises like `stored_configuration`."""
    stored = _decode(data)
    return Identity(
        stored.replica_id, stored.incarnation, stored.directory_id, origin=stored.origin
    )


class Superseded(NamedTuple):
    """What the members file of a replica says after a forced switch has superseded it.

    Attributes:
        incarnation: The replica's incarnation.
        configuration: Its latest configuration.
        origin: The origin of its log.
        successor: The origin of the generation that has superseded it.
    """

    incarnation: int
    configuration: Configuration
    origin: GroupOrigin
    successor: GroupOrigin

    @property
    def switched_ms(self) -> int:
        """The time of the latest forced switch that it has learned of."""
        return self.successor.switched_ms

    @property
    def switches(self) -> list[ForcedSwitch]:
        """The switches at which its log parts from that of the new generation.

        If that has overruled a switch, it may lack the uncommitted entries which the switch kept.
        """
        apart = self.successor.switches_apart(self.origin)
        return [it.committed_part() if it in self.origin.switches else it for it in apart]


def stored_supersession(data: bytes) -> Superseded | None:
    """Return how a members file's owner was superseded, or None. Raises like `stored_identity`."""
    stored = _decode(data)
    if stored.successor is None:
        return None
    origin = stored.origin or GroupOrigin()
    return Superseded(stored.incarnation, stored_configuration(data), origin, stored.successor)


def without_supersession(data: bytes) -> bytes:
    """Return the content of a members file as it was before its owner learned of the switch."""
    return _encode(replace(_decode(data), successor=None))


def pending_indexes(data: bytes) -> list[int]:
    """Return the log entries that `Membership` reads when it loads a members file."""
    return [found.index for found in _decode(data).pending]


def has_applied_entries(data: bytes) -> bool:
    """Return whether a members file proves that its owner once had a log."""
    return _decode(data).version == _WITH_LEVEL


def _decode(data: bytes) -> _Stored:
    try:
        return msgspec.msgpack.decode(data, type=_Stored)
    except msgspec.DecodeError as error:
        raise StoreError(f"the members file is malformed: {error}") from error


def _open(data: bytes, replica_id: str, bootstrap: Configuration) -> _Stored:
    stored = _decode(data)
    if stored.replica_id != replica_id:
        raise StoreError(
            f"the data directory belongs to replica {stored.replica_id}, not to {replica_id}"
        )
    if not stored.committed.index:
        # Until the first membership change, the local settings determine the addresses.
        stored.committed = _with_configured_addresses(stored.committed, bootstrap)
    return stored


def _founders(configuration: Configuration) -> tuple[str, ...]:
    """Return the sorted IDs of the initial members, or () if the membership has changed.

    Standbys are marked, because the replicas must also agree on the voters.
    """
    names = (f"{it.id} (standby)" if it.is_standby else it.id for it in configuration.members)
    return () if configuration.index else tuple(sorted(names))


def _with_configured_addresses(known: Configuration, configured: Configuration) -> Configuration:
    """Return the stored configuration with the addresses from the local settings.

    Raises:
        StoreError: The settings name different replicas. Membership may change only through the
            log, because majorities of the old and new sets need not overlap.
    """
    if _founders(known) != _founders(configured):
        raise StoreError(
            f"this replica's broker group began with {', '.join(_founders(known))}, "
            f"and [[replicas]] now names {', '.join(_founders(configured))}: put the "
            "names back. Use `dledger broker-group add-replica` and `remove-replica` "
            "to change a broker group; offline replicas learn of the change from "
            "their peers"
        )
    endpoints = {member.id: member for member in configured.members}
    members = tuple(
        replace(
            member,
            address=endpoints[member.id].address,
            raft_address=endpoints[member.id].raft_address,
        )
        for member in known.members
    )
    return replace(known, members=members)


def configurations_in(entries: Any) -> list[Configuration]:
    """Return the configurations among the given log entries."""
    return [
        decode_entry(entry.body, entry.index, entry.term)
        for entry in entries
        if entry.body[0] == CONFIGURATION_TYPE
    ]
