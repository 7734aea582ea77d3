"""The servers' packages for the embedded cluster, under names that no application has.

`store`, `broker` and `nameserver` are names that applications use, too. Theirs may be found before
ours, or be imported already; and ours, once imported, would be taken for theirs. So the embedded
cluster loads its own modules below this one: `dledger.testing.server_loader.broker.server` and so
on,
from the folder that `dledger.programs` names. They import each other by their short names: a
module's import statements call the `__import__` among its builtins, and theirs looks here.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from types import ModuleType
from typing import TYPE_CHECKING, Any

from dledger.programs import HOME

__all__ = ["Broker", "BrokerConfig", "NameserverConfig", "NameserverServer"]

# Makes this module a package, in which nobody but `_Finder` finds anything.
__path__: list[str] = []

_PREFIX = f"{__name__}."
_PACKAGES = frozenset({"broker", "nameserver", "store"})


def _import(
    name: str,
    globals_: Mapping[str, object] | None = None,
    locals_: Mapping[str, object] | None = None,
    fromlist: Sequence[str] = (),
    level: int = 0,
) -> ModuleType:
    """Does what `__import__` does, for the servers' modules: their packages are those below us."""
    top = name.partition(".")[0]
    if level or top not in _PACKAGES:
        return builtins.__import__(name, globals_, locals_, fromlist, level)
    module = builtins.__import__(_PREFIX + name, globals_, locals_, fromlist, 0)
    return module if fromlist else sys.modules[_PREFIX + top]


_BUILTINS = {**vars(builtins), "__import__": _import}


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        """Runs the module with our `__import__`."""
        vars(module)["__builtins__"] = _BUILTINS
        super().exec_module(module)


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Finds the modules below this one in the packages beside `dledger`."""
        if not fullname.startswith(_PREFIX):
            return None
        place = HOME.joinpath(*fullname.removeprefix(_PREFIX).split("."))
        is_package = place.is_dir()
        file = place / "__init__.py" if is_package else place.with_suffix(".py")
        if not file.is_file():
            return None
        spec = spec_from_file_location(fullname, file, loader=_Loader(fullname, str(file)))
        if spec is not None and is_package:
            spec.submodule_search_locations = []  # as above: other finders shall find nothing
        return spec


sys.meta_path.append(_Finder())

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.server import Broker
    from nameserver.server import NameserverConfig, NameserverServer
else:

    def _load(module: str, name: str) -> Any:
        return getattr(import_module(_PREFIX + module), name)

    BrokerConfig = _load("broker.config", "BrokerConfig")
    Broker = _load("broker.server", "Broker")
    NameserverConfig = _load("nameserver.server", "NameserverConfig")
    NameserverServer = _load("nameserver.server", "NameserverServer")
