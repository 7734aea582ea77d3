"""The checks of the catalog, which look at each leader whenever its catalog may have changed."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from broker.catalog.service import Catalog
from broker.replicated import offset_bases, users
from broker.replicated.catalog_table import read_local, read_rows
from dledger.catalog import Epoch, Row, Status, Version
from jepsen_tests.sim.world import World

_on_serving, _on_applied = Catalog.on_serving, Catalog.on_applied


class _Seen(NamedTuple):
    generation: int
    applied_index: int
    status: Status


class CatalogOracle:
    """Checks that each epoch has one history and one writer, and that there is one owner."""

    def __init__(self, running: Mapping[str, World], violated: Callable[[str, str], None]) -> None:
        self._running = running
        self._violated = violated
        self._histories: dict[Version, list[Row]] = {}
        self._writers: dict[Epoch, tuple[str, int]] = {}
        self._latest: dict[str, _Seen] = {}

    def patches(self) -> list[tuple[Any, str, Any]]:
        """Return the replacements through which the leaders are observed."""

        def on_serving(catalog: Catalog, term: int) -> None:
            _on_serving(catalog, term)
            self._observe(catalog)

        def on_applied(catalog: Catalog, effects: Any) -> None:
            _on_applied(catalog, effects)
            if effects.catalog or effects.fence or effects.is_renumbered:
                self._observe(catalog)

        return [(Catalog, "on_serving", on_serving), (Catalog, "on_applied", on_applied)]

    def restart(self) -> None:
        """Forget the members of a cluster that a restored one replaces. Its epochs stay used."""
        self._latest.clear()

    def is_settled(self) -> bool:
        """Return whether there is one owner, and all running broker groups have equal rows."""
        leaders = [world.leader() for world in self._running.values()]
        stores = [host.app.broker.store for host in leaders if host is not None]
        states = [read_local(store.rows) for store in stores]
        return (
            len(stores) == len(leaders)
            and sum(each.is_owner for each in states) == 1
            and len({(each.catalog_id, each.promise, each.copy.version) for each in states}) == 1
            and len({tuple(read_rows(store.rows)) for store in stores}) == 1
            and len({tuple(users.own_rows(store.rows).items()) for store in stores}) == 1
        )

    def _observe(self, catalog: Catalog) -> None:
        if catalog._task is None:  # a follower may be replaying an earlier generation
            return
        store, status = catalog._context.store, catalog.peers.status()
        seen = _Seen(offset_bases.bases(store.rows)[-1], store.applied_index, status)
        if seen[:2] >= self._latest.get(status.name, seen)[:2]:
            self._latest[status.name] = seen
        rows = read_rows(store.rows)
        if self._histories.setdefault(status.version, rows) != rows:
            self._violated("catalog-history", f"{status.name} has other rows in {status.version}")
        own = users.own_rows(store.rows)
        if users.is_following(store.rows) and own != users.shared_rows(store.rows):
            self._violated("catalog-teams", f"{status.name} follows other teams than it has: {own}")
        writer = status.name, seen.generation
        if status.is_owner and self._writers.setdefault(status.promise, writer) != writer:
            self._violated("catalog-writer", f"{writer} continues {status.promise}")
        latest = self._latest.items()
        owners = [name for name, it in latest if it.status.is_owner and name in self._running]
        if len(owners) > 1:
            self._violated("catalog-owner", f"{owners} own the catalog at once")
