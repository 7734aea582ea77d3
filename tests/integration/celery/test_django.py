"""Tests for the Django example project, which sends mail from a Celery task."""

import subprocess
import sys
from pathlib import Path

from dledger.testing import LocalCluster

ROOT = Path(__file__).resolve().parents[3]

# Django's settings are global and permanent, and would change later tests in this process.
PROGRAM = """
import django
from django.core import mail
from django.test import Client
from django.test.utils import setup_test_environment

from tests.support.celery_workers import start_worker
from tests.support.waiting import wait_until

django.setup()
setup_test_environment()
from shop import celery_app

with start_worker(celery_app):
    assert Client().post("/orders/7/ann@example.com").status_code == 202
    wait_until(lambda: mail.outbox, "the mail is sent")
celery_app.close()
print([(sent.subject, sent.to) for sent in mail.outbox])
"""


def test_an_order_is_confirmed_by_mail(monkeypatch):
    with LocalCluster(replicas=1) as cluster:
        monkeypatch.setenv("SHOP_BROKER", f"dledger://{cluster.nameserver}")
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
        monkeypatch.setenv("PYTHONPATH", f"{ROOT}:{ROOT / 'examples' / 'celery' / 'django'}")
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM],
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
    assert done.stdout == "[('Order 7', ['ann@example.com'])]\n", done.stderr
