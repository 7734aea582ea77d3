"""The sends that a team's quotas refuse. Serving leader only.

Retries, dead letters and the outputs of consumers count, but are never refused.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from broker.capacity.team_usage import TeamQuotaError
from broker.context import BrokerContext
from broker.messages.envelopes import find_reached_queue
from broker.replicated.transaction_table import HALF_TOPIC
from broker.send.encoding import EncodedSend
from dledger.codes import EXCHANGE_SUFFIX, GROUP_TOPIC_PREFIXES, Refusal
from dledger.message import Property
from dledger.model import TopicConfig
from dledger.teams import SEND_RATES, Quota, Team

# In units of `limits.pending_bytes_max`: the appender, Raft and the deferred applies hold less.
_IN_FLIGHT_FACTOR: Final = 3
_COPY_MARK: Final = f"{Property.RETRY_TOPIC}\x01"
_LITE_REPLAY_MARK: Final = f"{Property.ONLY_FOR_GROUP}\x01"  # lite consumers have no retry topic


def has_send_rate(team: Team | None) -> bool:
    """Return whether a team's sends per second are limited."""
    return team is not None and not team.quotas.keys().isdisjoint(SEND_RATES)


def needs_admission(context: BrokerContext, topic: str) -> bool:
    """Return whether a team's quotas keep a topic off the fast paths.

    These count nothing in flight, so they stop while the team has room for all that can be.
    """
    team = context.teams.owner(topic)
    if team is None:
        return False
    if has_send_rate(team):
        return True
    if (limit := team.quotas.get(Quota.STORED_BYTES)) is None:
        return False
    room_bytes = limit - context.team_usage.used(team, Quota.STORED_BYTES, topic)
    return room_bytes < _IN_FLIGHT_FACTOR * context.config.limits.pending_bytes_max


def is_owed(send: EncodedSend) -> bool:
    """Return whether no quota of a team may refuse a send."""
    if send.origin.is_output:
        return True
    topic, properties = send.topic, send.header.properties
    if topic.name.startswith(GROUP_TOPIC_PREFIXES):
        return _COPY_MARK in properties
    return _LITE_REPLAY_MARK in properties and topic.is_lite


class TeamCharge:
    """What an admitted request adds to its teams, for as long as `Usage` does not count it.

    That counts bytes from the apply on, and ids at all times except between commit and apply.
    """

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self.sizes: dict[str, int] = defaultdict(int)
        self.id_counts: dict[str, int] = defaultdict(int)

    def begin(self) -> None:
        """Record that the appender has accepted the request."""
        for team, size_bytes in self.sizes.items():
            self._context.team_usage.reserve(team, Quota.STORED_BYTES, size_bytes)

    def end(self) -> None:
        """Record that the request was committed or has failed."""
        usage, index = self._context.team_usage, self._context.raft.commit_index
        for team, size_bytes in self.sizes.items():
            usage.release(team, Quota.STORED_BYTES, size_bytes, index)
        for team, count in self.id_counts.items():
            usage.reserve(team, Quota.DEDUP_IDS, count)
            usage.release(team, Quota.DEDUP_IDS, count, index)


def admit_for_teams(
    context: BrokerContext, sends: Iterable[EncodedSend], *, has_ids: bool
) -> TeamCharge | None:
    """Check the sends of one request. Return None if there are no teams.

    Raises:
        TeamQuotaError: A send needs more of a resource than a team may hold.
    """
    if not context.teams.by_name:
        return None
    charge = TeamCharge(context)
    for send in sends:
        if not is_owed(send):
            _check(context, send, has_ids=has_ids)
        # The charge of a half message never ends.
        if send.target.name != HALF_TOPIC and (team := context.teams.owner(send.topic.name)):
            charge.sizes[team.name] += send.encoded.size_bytes
            if has_ids:
                charge.id_counts[team.name] += send.count
    return charge


def _check(context: BrokerContext, send: EncodedSend, *, has_ids: bool) -> None:
    def refusal(topic: TopicConfig, quota: Quota = Quota.STORED_BYTES) -> TeamQuotaError | None:
        return context.team_usage.send_refusal(topic.name, quota)

    topic = send.topic
    error = refusal(topic)
    if not error and send.due_ms:
        error = refusal(topic, Quota.DELAYED_MESSAGES)
    if not error and has_ids:
        error = refusal(topic, Quota.DEDUP_IDS)
    if not error and topic.name.endswith(EXCHANGE_SUFFIX):
        stored = send.encoded.stored()
        full = find_reached_queue(context.store, topic, stored, lambda each: bool(refusal(each)))
        if full is not None and (error := refusal(full)):
            raise error.because(Refusal.BOUND_QUEUE_FULL)
    if error:
        raise error
