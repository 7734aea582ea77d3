"""From a request with messages to an entry of the log, and its answer.

`intake` checks what comes in and refuses what is too large (`broker/grpc/decoding.py` for gRPC). A
message that is sent again is recognised by its producer and number (`repeats_by_number`), or by its
id where producers do not number (`repeats_by_id`), and is not stored again.
"""
