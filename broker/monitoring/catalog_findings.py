"""Findings about the catalog: a missing owner, two catalogs, and what members do not share."""

from __future__ import annotations

from broker.catalog.access import AccessRows
from broker.catalog.deletion_handoff import DeletionHandoff
from broker.catalog.rules import is_foreign
from broker.catalog.service import SILENCE_S, Catalog
from broker.context import BrokerContext
from broker.monitoring.viewer import Viewer
from dledger.catalog import NO_EPOCH
from dledger.findings import LONG_MS, Finding, Kind, Level


class CatalogFindings:
    """A source of findings. A cluster that has no catalog yet has none."""

    def __init__(
        self, context: BrokerContext, catalog: Catalog, access: AccessRows, handoff: DeletionHandoff
    ) -> None:
        self._context = context
        self._catalog = catalog
        self._access = access
        self._handoff = handoff

    async def __call__(self, viewer: Viewer) -> list[Finding]:
        """Return the findings."""
        peers, now_s = self._catalog.peers, self._context.clock.monotonic()
        own, texts = peers.status(), []
        for name, other in sorted(peers.heard.items()):
            if is_foreign(own, other) and now_s - peers.heard_s[name] < 2 * SILENCE_S:
                texts.append(f"{own.name} and {name} have different catalogs")
        since_s, reason = self._catalog.trouble or (now_s, "")
        if own.promise != NO_EPOCH and now_s - since_s > LONG_MS / 1000:
            texts.append(f"{own.name} cannot update its copy of the catalog: {reason}")
        if obstacle := self._access.obstacle:
            texts.append(f"{own.name} keeps users and teams of its own, because {obstacle}")
        found = [Finding(kind=Kind.CATALOG, level=Level.WARNING, text=text) for text in texts]
        for missed, reason in self._handoff.declined.items() if viewer.sees_all else ():
            text = (
                f"{missed.member} has declined a deletion or release that it had missed, because "
                f"{reason}; repeat it: {missed.deletion}"
            )
            found.append(Finding(kind=Kind.AGREEMENT, level=Level.WARNING, text=text))
        return found
