"""A backend for `django.tasks`: that of django-tasks-celery, with priorities that fit the queue.

That package maps Django's priorities to 0 to 255 whatever the queue's range, and sends none for the
default of 0. A task with a negative priority would overtake the default.
"""

from __future__ import annotations

import math
from typing import Any, Final

import django_tasks_celery

_DJANGO_MAX: Final = 100


def celery_priority(priority: int, priority_max: int) -> int:
    """Map -100 to 100 onto 0 to `priority_max`. Only the default of 0 gets the middle level."""
    middle = priority_max // 2
    if priority >= 0:
        return middle + math.ceil(priority * (priority_max - middle) / _DJANGO_MAX)
    return middle - math.ceil(-priority * middle / _DJANGO_MAX)


class CeleryBackend(django_tasks_celery.CeleryBackend):
    """Runs Django's tasks in Celery. Priorities need a `task_queue_max_priority` of at least 2."""

    @property
    def supports_priority(self) -> bool:
        """Whether the queues have a level above and below the default."""
        return self._priority_max >= 2

    @property
    def _priority_max(self) -> int:
        return self._get_celery_app().conf.task_queue_max_priority or 0

    def _build_send_options(self, task: Any) -> dict[str, Any]:
        options: dict[str, Any] = super()._build_send_options(task)
        if self.supports_priority:
            options["priority"] = celery_priority(task.priority, self._priority_max)
        return options
