"""Tests of the inbox for Django, on PostgreSQL, MariaDB and SQLite."""

import json
import subprocess
import sys
from pathlib import Path


def test_django(server, tmp_path):
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")}
    database = json.dumps(server.django_settings if server else sqlite)
    command = [sys.executable, Path(__file__).with_name("django_program.py"), database]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, "deleted 616 rows\n"), done.stderr
