"""The kombu and Celery test suites, run against dledger."""
