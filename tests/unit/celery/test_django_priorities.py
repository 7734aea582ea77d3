"""Tests for the priorities of `django.tasks`. The guide for Django runs them in a worker."""

import pytest

from dledger.celery.django_tasks import celery_priority


@pytest.mark.parametrize("priority_max", [2, 3, 9, 255])
def test_priorities_keep_their_order_and_differ_from_the_default(priority_max):
    levels = [celery_priority(priority, priority_max) for priority in range(-100, 101)]
    assert levels == sorted(levels)
    assert (levels[0], levels[-1]) == (0, priority_max)
    assert levels[99] < levels[100] < levels[101]
