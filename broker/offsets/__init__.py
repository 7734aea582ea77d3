"""Committing, querying and resetting consumer offsets.

An offset commit is a log entry, which each replica applies to the `consumer_offsets` table
(`store/state/keys.py`). Broadcasting consumers keep their offsets in a local file instead
(`dledger/client/consumer/local_offsets.py`).
"""
