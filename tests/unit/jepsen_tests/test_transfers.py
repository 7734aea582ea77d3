"""Tests of rule E1 on hand-made histories."""

import pytest

from jepsen_tests.checkers import check_records
from jepsen_tests.history import Meta, Posting, Transfer


def transfer(value, status="ok"):
    return Transfer(
        process=1, value=value, source=1, target=2, amount=5, inv=1, ret=2, status=status
    )


def postings(value, *entries):
    return [
        Posting(value=value, account=account, amount=amount, t=3) for account, amount in entries
    ]


DEBIT, CREDIT = (1, -5), (2, 5)


@pytest.mark.parametrize(
    ("status", "entries", "kinds"),
    [
        ("ok", (DEBIT, CREDIT), []),
        ("fail", (), []),
        ("info", (), []),
        ("info", (DEBIT,), ["lost"]),
        ("ok", (), ["lost"]),
        ("ok", (DEBIT, CREDIT, CREDIT), ["duplicated"]),
        ("ok", (DEBIT, (2, 6)), ["invented"]),
        ("fail", (DEBIT, CREDIT), ["invented"]),
    ],
)
def test_a_transfer_has_one_debit_and_one_credit(status, entries, kinds):
    good = [transfer(1), *postings(1, DEBIT, CREDIT)]
    verdict = check_records([Meta(), *good, transfer(2, status), *postings(2, *entries)])
    assert [violation.kind for violation in verdict.violations] == kinds and not verdict.reasons


def test_a_history_without_a_ledger_proves_nothing():
    assert check_records([Meta(), transfer(1)]).outcome == "unknown"
