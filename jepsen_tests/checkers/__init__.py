"""History checkers: `check_file` and `check_records` return a three-valued `Verdict`.

A `violated` verdict names the rule and the conflicting operations. An `unknown` verdict means that
no violation was found but the run is inconclusive; `verdict.Reason` says why.

Log rules:

C1   Each offset holds one value, in all acknowledgements, reads and deliveries, on every node.
C2   Each value is at one offset of one queue, even if an idempotent producer resent it.
C3   Every value read was written to that queue by an append that did not fail.
C4   The log is linearizable: no stale read, lost write or torn batch. Min offsets never
     decrease, and reads below them are rejected.
C5   Every offset with an unobserved value is explained by an indeterminate append that was
     invoked early enough. With batches this needs a search, which passes after 20,000 states.

Consumer rules:

D1   Every drained consumer group receives every committed message that it subscribes to.
D2   Offset x is committed only after all messages below x were processed. A new owner of the
     queue does not start above the committed offset.
D3   In ordered groups, first deliveries are in offset order without gaps, and in send order
     for each key.
D4   Two consumers never process one ordered queue concurrently, unless a fault stopped the
     first. In that case its commit must be rejected.
D5   A transaction has one outcome. Its message is not delivered before the commit is invoked,
     nor after a rollback. Half messages are invisible. A resolved transaction gets no
     check-back after the grace period.
D6   A delayed message is not delivered early, allowing for injected clock skew, and not at all
     after a successful recall.
D7   Every duplicate delivery has a cause: a retry, a timeout, a fault or a change of owner.
     Overlapping ownership is a valid cause for up to 5 s, or if a fault overlaps it.
D8   A message is either consumed or dead-lettered, within its attempt limit.
D9   D1 to D3, D7, D8 and D10 hold for each consumer of a broadcast group.
D10  Every delivered message matches the subscription, and its send did not fail.

Other rules:

E1   The final ledger has one debit and one credit for each committed transfer, and nothing else.
M1-3 Committed offsets are a linearizable max-register: a fetched offset was committed (M1),
     never decreases (M2) and is not seen before its commit is invoked (M3).
W    Locks, transactions, settings, resettable offsets and membership are linearizable. The
     search handles about 200 operations per object, 10 of them concurrent.

C1 to C5 and M1 to M3 are exact; `log_rules` explains why. The checkers cannot detect damage that no
operation observed, so a run without final reads from every node is `unknown`. D2, D7 and D8
tolerate anomalies that a fault may have caused, so they are strictest in runs without faults. Each
append must write a unique value.
"""

from jepsen_tests.checkers.check import check, check_file, check_records
from jepsen_tests.checkers.verdict import Outcome, Reason, Verdict, Violation

__all__ = [
    "Outcome",
    "Reason",
    "Verdict",
    "Violation",
    "check",
    "check_file",
    "check_records",
]
