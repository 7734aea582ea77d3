"""How far consumer groups are: committed, asked for, moved.

A commit is an entry of the log; what it makes stands on each replica in the table
`consumer_offsets` of the state (`store/state/keys.py`). Broadcasting consumers keep theirs in a
file of their own (`dledger/client/consumer/local_offsets.py`).
"""
