"""The image's health check. It runs every 10 s, so it imports dledger only for a whole cluster."""

import argparse
import http.client
import os
import socket
import sys
from pathlib import Path

NAMESERVER_PORT = 9876
METRICS_PORT = int(os.environ.get("DLEDGER_BROKER__METRICS_PORT", "10913"))


def check_cluster(options: list[str]) -> int:
    """Return 0 if clients can send to the cluster that `dledger up` runs with these options."""
    from cli.cluster import LocalCluster
    from cli.cluster.status import is_routed, why_not_ready
    from cli.errors import CommandError

    parser = argparse.ArgumentParser()
    parser.add_argument("--data", default="dledger-data")
    try:
        status = LocalCluster(parser.parse_known_args(options)[0].data).status(timeout_s=2)
        if status.is_serving and is_routed(status, timeout_s=2):
            return 0
        reason = why_not_ready(status)
    except CommandError as error:
        reason = str(error)
    sys.stderr.write(f"{reason}\n")
    return 1


def main() -> int:
    """Return 0 if the cluster is usable, the nameserver listens, or the broker is alive."""
    command = os.fsdecode(Path("/proc/1/cmdline").read_bytes()).split("\0")
    if "up" in command:
        return check_cluster(command[command.index("up") + 1 :])
    try:
        if "nameserver" in command:
            socket.create_connection(("127.0.0.1", NAMESERVER_PORT), timeout=2).close()
            return 0
        connection = http.client.HTTPConnection("127.0.0.1", METRICS_PORT, timeout=2)
        connection.request("GET", "/live")
        return 0 if connection.getresponse().status == http.HTTPStatus.OK else 1
    except http.client.HTTPException:  # it wants TLS, and says so
        return 0
    except OSError as error:
        sys.stderr.write(f"{error}\n")
        return 1


if __name__ == "__main__":
    sys.exit(main())
