"""Tests that the broker process imports large libraries lazily."""

import subprocess
import sys

from tests.support.ports import free_port_base

LARGE = (
    "cryptography",
    "google.protobuf",
    "importlib.metadata",
    "lark",
    "prometheus_client",
)
PROGRAM = f"""
import asyncio, sys
import broker.__main__ as main

async def serve():
    broker = main.Broker(main.load_broker_config(sys.argv[1]))
    await broker.start()
    print([name for name in {LARGE} if name in sys.modules])
    await broker.stop()

asyncio.run(serve())
import cryptography.x509
"""


def test_a_started_broker_has_imported_only_the_sql_parser(tmp_path):
    port = free_port_base(4)
    config = tmp_path / "broker.toml"
    config.write_text(f"""
        replica_id = "a"
        data_directory = "{tmp_path}/data"
        grpc_port = {port + 2}
        [[replicas]]
        id = "a"
        address = "127.0.0.1:{port}"
        raft_address = "127.0.0.1:{port + 1}"
    """)
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, config], text=True)
    assert output == "['lark']\n"


def test_the_first_sql_filter_compiles_with_file_descriptors_exhausted():
    program = """
import os, resource
from broker.filters.sql import compile_sql
from store.reserved_descriptors import RESERVED_DESCRIPTORS

RESERVED_DESCRIPTORS.keep()
resource.setrlimit(resource.RLIMIT_NOFILE, (os.dup(1) + 1,) * 2)
print(compile_sql("a > 1") is compile_sql("a > 1"))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "True\n"
