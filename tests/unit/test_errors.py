"""Tests of the exception hierarchy."""

import pickle

import pytest

from dledger.errors import BrokerResponseError, ConfigError, PartlyDoneError, SendFailedError

REFUSAL = BrokerResponseError(2, "full", address="127.0.0.1:1", definite=False)
ERRORS = [
    REFUSAL,
    ConfigError("port", 0, "must be positive"),
    PartlyDoneError(["broker-a"], {"broker-b": REFUSAL}),
    SendFailedError("full", attempts=2, outcome_unknown_attempts=0),
]


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_an_error_can_leave_a_process_pool(error):
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), copy.definite) == (type(error), str(error), error.definite)
    assert repr(vars(copy)) == repr(vars(error))
