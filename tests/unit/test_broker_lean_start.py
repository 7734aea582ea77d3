"""A broker's process does not load large libraries before it needs them."""

import subprocess
import sys

PROGRAM = """
import sys
import broker.__main__
print([name for name in sys.modules if name.startswith(("cryptography", "google.protobuf"))])
import cryptography.x509
"""


def test_libraries_for_certificates_and_grpc_are_loaded_when_asked_for():
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], text=True) == "[]\n"
