"""Rules for messages and topics, such as delays, priorities, dead letters and shares. No I/O."""
