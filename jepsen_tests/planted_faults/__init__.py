"""Faults planted in brokers, clients or the harness to prove that the checkers detect them.

Production processes cannot reach this code. A broker with a planted fault is a separate program
(`python -m jepsen_tests.hosts.broker --plant K1`).
"""
