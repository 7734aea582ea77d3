"""JSON bodies of requests and responses.

Encoders write standard JSON, except for tables keyed by message queue (see `queue_stats`). Decoders
also accept the dialect of Java servers (see `dledger.remoting.lenient_json`), missing fields and
`null` values. Each body has a struct, an `encode_…` function and a `decode_…` function. Decoders
raise `MalformedBodyError`.
"""
