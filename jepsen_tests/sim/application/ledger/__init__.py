"""The ledger, which judges a run by `docs/guarantees.md` and the pages that it links.

    journal    the facts: what was sent, stored, delivered, deleted and configured, and when
    outcomes   what each consumer group is owed, and the rules that can release it from that
    order      the order of sends and of deliveries
    offsets    the queue offsets that clients see
    attempts   leases, retries and dead letters
    commands   the effects of the operator's commands
    limits     when a limit must refuse a send, and when it must not
    routing    the Celery queues that a task must reach, and those that it may
    rules      all other promises
    rewind     what a restore voids
    switches   what a forced switch or a lost majority voids, and what exports must hold
    recovery   what `site recover` sends, and what `doctor` says about lost messages
    claims     what the diagnostic tools may say

It imports nothing from the product, so that it cannot share a mistake with it.
"""
