"""Django settings. Celery's settings have the prefix CELERY_."""

import os

import django

CELERY_BROKER_URL = os.environ["SHOP_BROKER"]
CELERY_TASK_ACKS_LATE = True
CELERY_TASK_IGNORE_RESULT = True

SECRET_KEY = "for this example only"  # noqa: S105
DEBUG = True
ROOT_URLCONF = "shop.urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
USE_TZ = True

if django.VERSION >= (6, 1):
    MAILERS = {"default": {"BACKEND": "django.core.mail.backends.console.EmailBackend"}}
else:
    EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
TIME_ZONE = "UTC"
