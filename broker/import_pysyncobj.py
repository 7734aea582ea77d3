"""Loads pysyncobj without `cryptography`. Imported first by a broker's own process, and only there.

pysyncobj loads that library if it is installed, for a transport that we do not use. It takes 6 MB.
"""

import importlib
import sys

if "cryptography" not in sys.modules:
    sys.modules["cryptography"] = None  # type: ignore[assignment]  # makes its import fail
    try:
        importlib.import_module("pysyncobj")
    finally:
        del sys.modules["cryptography"]
