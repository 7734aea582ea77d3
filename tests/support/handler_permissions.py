"""The permission declarations of the broker's handlers, as listed in the security docs."""

import runpy
from pathlib import Path

_SCRIPT = runpy.run_path(str(Path(__file__).parents[2] / "docs" / "rights.py"))
every_answer = _SCRIPT["every_answer"]
every_call = _SCRIPT["every_call"]
broker_classes = _SCRIPT["_classes"]
