"""The application layer: each seed combines features that one ledger then judges.

    features   draws a `scenario`: topics, consumer groups and timed steps
    run        executes it: `senders`, `relays`, `members` and `operator` use the public API
    celery_*   draw and run a Celery application, with exchanges and bindings
    outages    silences whole broker groups
    upgrades   replaces the `releases` of the replicas one by one
    progress   requires that backlogs drain, sends succeed and disks empty after the last step
    census     reports what the brokers store and delete
    sites      checks the fence between generations, while `switches` loses and changes sites
    ledger     judges the run by the promises of `docs/guarantees.md`
    tools      runs `message explain`, `consumer why` and `doctor`, which the ledger judges too
    shrink     reduces a failing scenario to a few steps
    pairs      lists the pairs of features that no seed has exercised together

To add a feature, add an entry to `features.FEATURES`.
"""
