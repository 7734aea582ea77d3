"""Puts the parts of popping together."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from broker.pop.acks import PopAckProcessor, PopBurials
from broker.pop.dead_letters import DeadLettersContext, PopDeadLetters
from broker.pop.handler import PopContext, PopProcessor
from broker.pop.leases import PopHolds
from broker.pop.pending_acks import PopAcks, UnderWay
from broker.replicated.offset_resets import PendingResets
from broker.runtime.message_reader import MessageReader
from broker.topics.catalog import Catalog
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection


class PoppingContext(DeadLettersContext, PopContext, Protocol):
    """What popping uses of the broker."""


@dataclass(frozen=True, slots=True)
class Popping:
    """What a broker needs to be popped from."""

    pops: PopProcessor
    acks: PopAckProcessor
    holds: PopHolds
    burials: PopBurials

    @property
    def processors(self) -> tuple[object, ...]:
        """Those who answer requests."""
        return self.pops, self.acks, self.holds, self.burials

    @property
    def listeners(self) -> tuple[PopProcessor, PopHolds]:
        """Those who have to know who leads."""
        return self.pops, self.holds

    def close(self) -> None:
        """Answers everything that waits, and lets go of time."""
        self.pops.close()
        self.holds.close()


def make_popping(
    context: PoppingContext,
    catalog: Catalog,
    reader: MessageReader,
    resets: PendingResets,
    *,
    store_host: bytes,
    redirect: Callable[[Connection, Command], None],
) -> Popping:
    """Returns the parts; arguments as those of `PopProcessor` and `PopDeadLetters`."""
    under_way = UnderWay(context.raft, context.log)
    acks = PopAcks(context.raft, context.gate, under_way)
    pops = PopProcessor(context, catalog, reader, resets, redirect=redirect)
    dead_letters = pops.dead_letters = PopDeadLetters(
        context, catalog, under_way, store_host=store_host, on_buried=pops.visibility_changed
    )
    processor = PopAckProcessor(
        context,
        acks,
        dead_letters,
        under_way,
        on_acknowledged=pops.acknowledged,
        on_visibility=pops.visibility_changed,
        redirect=redirect,
    )
    holds = PopHolds(context, on_visibility=pops.visibility_changed, redirect=redirect)
    burials = PopBurials(context, dead_letters, redirect=redirect)
    return Popping(pops, processor, holds, burials)
