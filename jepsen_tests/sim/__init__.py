"""The real broker, raft, store and client code on a virtual clock, network and disk.

One seed decides everything: `dledger jepsen sim --first SEED --seeds 1 --trace` repeats a run
exactly. `tests/property/jepsen_tests/sim/test_repeats.py` holds it to that; `disturbances` watches
that the
product touches no real clock, chance or thread meanwhile.

The layer `broker` runs whole brokers with LMDB, snapshots and retention, nameservers and clients.
The layer `raft` runs the replicated log alone; state machine and clients are stand-ins. In neither
are the kernel, uvloop, TLS and gRPC.

*   A killed process never runs again; a paused one runs late, also in the middle of a callback.
*   LMDB is real, in memory. A killed process keeps it; after a loss of power the broker discards it
    and restores its snapshot.
*   Each operation on a real file may be where the process dies or the disk is full (`state_disk`).
*   Connections are TCP's: ordered, nothing lost within one. A cut holds bytes back until it heals,
    the user timeout passes or somebody resets.
*   What a sync covers is fixed when it begins, and durable when it ends. A loss of power loses any
    part of the rest.
*   Limits are small (`small_limits`): what takes thousands of messages elsewhere takes five here.
*   During a run `oracle` checks the rules of Raft and of durability. After it all faults end, and a
    leader must serve, features must come to an end and replicas must become equal, each within a
    bound. Then the checkers judge the history.

A seed that once found something is kept as a plan in `regressions`, since what a seed does moves
when the product's timing does.
"""
