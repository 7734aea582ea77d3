"""Import of pysyncobj without `cryptography`, which saves 6 MB of memory.

pysyncobj imports `cryptography`, if installed, for a transport that dledger does not use. Only a
dedicated broker process imports this module, before any other.
"""

import importlib
import sys

if "cryptography" not in sys.modules:
    sys.modules["cryptography"] = None  # type: ignore[assignment]  # makes its import fail
    try:
        importlib.import_module("pysyncobj")
    finally:
        del sys.modules["cryptography"]
