"""An inbox: each message changes a database once, however often it is delivered.

A handler records the message in its own transaction, with `dledger.inbox.sqlalchemy` or
`dledger.inbox.django`, and skips a message that is already recorded.
"""
