"""The process of `dledger run`: `python -P -m dledger.programs.run_application TARGET LEVEL`.

The command replaces itself with this program, which has not imported `cli`, `broker` or `store`.
An application may have packages of those names.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from contextlib import suppress
from importlib import import_module

from dledger import Application, AsyncApplication, DLedgerError
from dledger.errors import ConfigError
from dledger.runtime.logs import log_to_standard_error

logger = logging.getLogger("dledger.run")


def load_application(target: str) -> Application | AsyncApplication:
    """Import `module:name`, after setting up Django if the environment has its settings.

    Raises:
        ConfigError: The target is no application. The module's own errors propagate unchanged.
    """
    module_name, _, name = target.partition(":")
    if os.environ.get("DJANGO_SETTINGS_MODULE"):
        import_module("django").setup()
    try:
        module = import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):
            raise
        rule = f"there is no module {error.name} in {os.getcwd()} or on the import path"
        raise ConfigError("application", target, rule) from None
    kinds = Application, AsyncApplication
    if not isinstance(found := getattr(module, name, None), kinds):
        others = [key for key, value in vars(module).items() if isinstance(value, kinds)]
        remedy = f"try {module_name}:{others[0]}" if others else "the module has none"
        raise ConfigError("application", target, f"is not a dledger application: {remedy}")
    if found.is_empty:
        rule = "has no handlers or schedules: import their modules in that module"
        raise ConfigError("application", target, rule)
    return found


def main(target: str, log_level: str) -> None:
    """Run an application until SIGTERM or Ctrl-C."""
    sys.path.insert(0, os.getcwd())
    try:
        application = load_application(target)
        if not logging.getLogger().handlers:
            log_to_standard_error(log_level)
        logger.info("application starting: %s %r", target, application)
        with suppress(KeyboardInterrupt):
            if isinstance(application, Application):
                application.run()
            else:
                asyncio.run(application.run())
            return
        sys.exit(130)
    except DLedgerError as error:
        logger.debug("application failed", exc_info=True)
        print(f"error: {error}", file=sys.stderr)  # noqa: T201
        sys.exit(2 if isinstance(error, ConfigError) else 1)


if __name__ == "__main__":
    main(*sys.argv[1:])
