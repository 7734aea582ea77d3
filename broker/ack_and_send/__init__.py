"""Ack-and-send: a consumer's outputs, stored together with the acknowledgement of its input.

The input's broker group decides which set of outputs an input has. One log entry there

* marks the input as completed, with a deduplication id in the scope of the consumer group,
* acknowledges the input,
* stores the outputs for this broker group, and
* records the outputs for other broker groups as *pending*.

The mark stops a second set where the acknowledgement alone would not: after a retried request, for
a copy of the input in the retry topic, and for a pulled input whose offset cannot be committed
before earlier ones.

Other broker groups store nothing before that entry is committed. They are only asked whether they
would accept their outputs, so that a refusal still leaves everything undone. Afterwards the
leader forwards the pending outputs until they are stored, whatever becomes of the consumer. Each
has a deduplication id, so a new leader can forward them again.
"""
