"""Tests for the Django example project, which sends mail from a Celery task."""

import sys
from pathlib import Path

from dledger.testing import LocalCluster
from tests.support.celery_workers import start_worker
from tests.support.waiting import wait_until

PROJECT = Path(__file__).resolve().parents[3] / "examples" / "celery" / "django"


def test_an_order_is_confirmed_by_mail(monkeypatch):
    with LocalCluster(replicas=1) as cluster:
        monkeypatch.setenv("SHOP_BROKER", f"dledger://{cluster.nameserver}")
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
        monkeypatch.syspath_prepend(str(PROJECT))
        import django
        from django.core import mail
        from django.test import Client
        from django.test.utils import setup_test_environment, teardown_test_environment

        django.setup()
        setup_test_environment()
        try:
            from shop import celery_app

            with start_worker(celery_app):
                answer = Client().post("/orders/7/ann@example.com")
                assert answer.status_code == 202
                wait_until(lambda: mail.outbox, "the mail is sent")
            assert [(sent.subject, sent.to) for sent in mail.outbox] == [
                ("Order 7", ["ann@example.com"])
            ]
            celery_app.close()
        finally:
            teardown_test_environment()
            for name in [name for name in sys.modules if name.partition(".")[0] == "shop"]:
                del sys.modules[name]
