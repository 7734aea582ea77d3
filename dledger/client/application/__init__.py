"""Applications: sets of handlers, schedules and clients that start and shut down together.

`registry` collects what an application declares, and `declarations` applies the settings of its
handlers to the cluster. `async_application` and `blocking_application` run it.

Shutdown stops fetching messages, waits for running handlers, and commits offsets. It closes the
producers last, because handlers may still send.
"""
