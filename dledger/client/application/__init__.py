"""Applications: sets of handlers, schedules and clients that start and shut down together.

`base` collects what an application registers, and `handler_settings` applies the settings of its
handlers to the cluster. `async_application` and `dledger.client.sync.application` run it.

Shutdown stops fetching messages, waits for running handlers, and commits offsets. It closes the
producers last, because handlers may still send.
"""

lazy from dledger.client.application.async_application import AsyncApplication

__all__ = ["AsyncApplication"]
