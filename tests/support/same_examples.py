"""Hypothesis profile that generates the same examples in every run.

The regular suite must be deterministic. Use `make test-properties` for a random search.
"""

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers


def use_same_examples() -> None:
    """Load the profile unless another was selected. Call before importing the tests."""
    if settings.get_current_profile_name() not in ("default", "ci"):
        return
    settings.register_profile(
        "same",
        deadline=None,  # the machine may stall
        derandomize=True,
        database=None,
        print_blob=True,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("same")
    # Otherwise examples would include constants from the modules imported so far.
    providers.is_local_module_file = lambda _path: False
