"""A pytest plugin that marks the tests of browsers, database servers and released versions `slow`.

`make test` leaves out the slow tests, and `make test-all` runs them too. A test that needs one of
these without a fixture or a parameter carries the mark itself, as do the tests of the test tools.
"""

import pytest

FIXTURES = {"chromium", "released"}
DATABASE_SERVERS = ("postgresql", "mariadb", "pgbouncer")


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items):
    for item in items:
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        servers = (parameters.get(name) for name in ("database", "server"))
        if FIXTURES.intersection(getattr(item, "fixturenames", ())) or any(
            each in DATABASE_SERVERS for each in servers
        ):
            item.add_marker(pytest.mark.slow)


def first_is_quick(values):
    """Return parameters of which `make test` runs only the first."""
    first, *others = values
    return [first, *(pytest.param(each, marks=pytest.mark.slow) for each in others)]
