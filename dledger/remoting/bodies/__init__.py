"""JSON bodies of requests and responses.

Encoders write standard JSON, except for tables keyed by message queue (see `queue_stats`). Decoders
also accept the dialect of Java servers (see `dledger.remoting.lenient_json`), missing fields and
`null` values. Each body has a struct, and the `encode_…` and `decode_…` functions that dledger
needs. Decoders raise `MalformedBodyError`.
"""
