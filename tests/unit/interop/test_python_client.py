"""Tests that programs stop the official Python client from connecting to a public address."""

import ast
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FOLDERS = ("benchmarks", "examples", "interop", "jepsen_tests", "tests")
OVERRIDE = "Misc.get_local_ip = staticmethod(lambda: '127.0.0.1')"
# Another distribution with the same package name: the bindings of the C++ client.
CPP_BINDINGS = {"rocketmq.client", "rocketmq.ffi"}


def imports_client(tree):
    modules = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            modules.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            modules.add(node.module or "")
    return any(module.partition(".")[0] == "rocketmq" for module in modules - CPP_BINDINGS)


def test_the_local_address_is_set_to_loopback_directly_after_the_imports():
    checked = []
    for path in (path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")):
        if {".venv", "node_modules", "build"} & set(path.relative_to(ROOT).parts):
            continue
        source = path.read_text()
        if "rocketmq" in source and imports_client(tree := ast.parse(source)):
            code = (n for n in tree.body[1:] if not isinstance(n, (ast.Import, ast.ImportFrom)))
            assert ast.unparse(next(code)) == OVERRIDE, path
            checked.append(path)
    assert ROOT / "interop/grpc/python/main.py" in checked
