"""Deterministic simulation: production code on a virtual clock, network and disk.

The seed determines the whole run: `dledger jepsen sim --first SEED --seeds 1 --trace` replays it
exactly. `tests/property/jepsen_tests/sim/test_determinism.py` verifies this, and `determinism`
detects any use of a real clock, random source or thread.

The `broker` layer runs complete brokers (with LMDB, snapshots and retention), nameservers and
clients. The `raft` layer runs only the replicated log, with a stub state machine and stub clients.
The `application` layer combines features on one to five broker groups; see that package.
No layer covers the kernel, uvloop, TLS or gRPC.

The fault model:

*   A killed process never runs again. A process can be paused, even within a callback.
*   LMDB is real and stored in memory. It survives a kill. After a power loss the broker
    discards it and restores a snapshot.
*   Any operation on a real file can crash the process or hit a full disk (`state_disk`).
*   Connections behave like TCP: ordered and lossless. A partition delays bytes until it
    heals, the user timeout expires or the connection is reset.
*   A sync covers the data written before it starts, which is durable when it ends.
    A power loss can discard any part of the unsynced data.
*   Limits are lowered (`small_limits`), so five messages reach code that otherwise
    needs thousands.

During a run, `oracle` checks the Raft and durability invariants. Afterwards all faults are healed
and liveness is checked, each step with a deadline: a leader must serve, the workloads must finish
and the replicas must converge. Finally the checkers verify the history.

A seed that found a bug is stored as a plan in `regressions`, because the behavior of a seed changes
with the timing of the production code.
"""
