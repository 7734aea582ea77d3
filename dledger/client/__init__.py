"""The clients. Applications import them from `dledger`.

`producer`, `consumer` and `admin` contain the asyncio clients. `cluster` contains the session that
they share: routes, leader discovery and heartbeats. `sync` contains blocking wrappers for programs
without an event loop. `application` runs clients, handlers and `schedules` together.
"""
