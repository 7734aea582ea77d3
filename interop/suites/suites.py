"""Commands that build, configure and run each suite."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from interop.suites import reports

HERE: Final = Path(__file__).parent
BUILD: Final = HERE.parent.parent / "build" / "suites"
# Java 17 rejects the suites' Java 8 options, and their Lombok needs access to compiler internals.
COMPILER: Final = (
    *("api", "code", "comp", "file", "jvm", "main", "model", "parser", "processing", "tree"),
    "util",
)
JAVA: Final = {
    "JAVA_TOOL_OPTIONS": "-XX:+IgnoreUnrecognizedVMOptions",
    "MAVEN_OPTS": " ".join(
        f"--add-opens=jdk.compiler/com.sun.tools.javac.{part}=ALL-UNNAMED" for part in COMPILER
    ),
}


@dataclass(frozen=True, kw_only=True)
class ClusterAddresses:
    """The addresses of the cluster under test.

    Attributes:
        nameserver: Nameserver address, as `host:port`.
        endpoint: gRPC address, as `host:port`.
        cluster: Cluster name.
    """

    nameserver: str
    endpoint: str
    cluster: str


# Arguments: checkout, cluster, test selection (empty for all), and whether this is a retry.
# A retry runs its tests one at a time.
Run = Callable[[Path, ClusterAddresses, str, bool], dict[str, str]]


@dataclass(frozen=True, kw_only=True)
class Suite:
    """A test suite.

    Attributes:
        checkout: The command-line option that gives the suite's checkout.
        run: Runs the tests and returns their outcomes, in the format of `reports`.
        choose: Converts test names from those outcomes into a test selection.
        groups: Number of broker groups required.
    """

    checkout: str
    run: Run
    choose: Callable[[Iterable[str]], str]
    groups: int = 1


def _log_name(name: str, is_retry: bool) -> str:
    """Return a name under which a retry does not overwrite the log of the first run."""
    return f"{name}-retry" if is_retry else name


def _execute(name: str, command: Sequence[str], folder: Path, more: Mapping[str, str]) -> Path:
    """Run a command, ignoring its exit code, and return the path of its output file."""
    BUILD.mkdir(parents=True, exist_ok=True)
    output = BUILD / f"{name}.log"
    print(f"{' '.join(command)} > {output}", flush=True)
    with output.open("wb") as file:
        subprocess.run(
            command,
            cwd=folder,
            env={**os.environ, **more},
            stdout=file,
            stderr=subprocess.STDOUT,
            check=False,
        )
    return output


def _by_class(names: Iterable[str]) -> str:
    """Return a Maven test selection: `Class#one+other,Other#*`.

    A name without a method means that the setup of the class failed, and selects all its tests.
    """
    methods: dict[str, set[str]] = {}
    for name in names:
        of_class, _, method = name.partition(".")
        methods.setdefault(of_class, set()).add(re.split(r"\W", method)[0] or "*")
    return ",".join(f"{one}#{'+'.join(sorted(some))}" for one, some in sorted(methods.items()))


def _maven(name: str, folder: Path, target: Path, options: Sequence[str]) -> dict[str, str]:
    found = target / "surefire-reports"
    shutil.rmtree(found, ignore_errors=True)
    command = ["mvn", "-B", "test", "-Dmaven.test.failure.ignore=true", *options]
    _execute(name, command, folder, JAVA)
    return reports.of_maven(found)


def _module(module: str) -> Run:
    """Return the run function for a Java module of the end-to-end suite."""

    def run(checkout: Path, place: ClusterAddresses, tests: str, is_retry: bool) -> dict[str, str]:
        folder = checkout / "java"
        options = [
            *("-pl", module, f"-DnamesrvAddr={place.nameserver}", f"-DendPoint={place.endpoint}"),
            f"-Drocketmq.name-server={place.nameserver}",  # for the Spring module
            *([f"-Dtest={tests}"] if tests else []),
            *(["-Djunit.jupiter.execution.parallel.enabled=false"] if is_retry else []),
        ]
        return _maven(_log_name(module, is_retry), folder, folder / module / "target", options)

    return run


def _integration(
    checkout: Path, place: ClusterAddresses, tests: str, is_retry: bool
) -> dict[str, str]:
    output = BUILD / "integration"
    options = [
        *(f"-Dcheckout={checkout}", f"-Doutput={output}"),
        f"-Dcluster.nameserver={place.nameserver}",
        *([f"-Dtest={tests}"] if tests else []),
    ]
    return _maven(_log_name("integration", is_retry), HERE / "integration", output, options)


def _go(checkout: Path, place: ClusterAddresses, tests: str, is_retry: bool) -> dict[str, str]:
    tools = checkout / "rocketmq-admintools"
    if not tools.exists():
        build = ["mvn", "-B", "-Prelease", "-DskipTests", "package"]
        _execute("admintools", build, checkout / "common", JAVA)
    java = Path(shutil.which("java") or "").resolve()
    environment = {
        "JAVA_HOME": os.environ.get("JAVA_HOME") or str(java.parent.parent),
        "GRPC_ENDPOINT": place.endpoint,
        "NAMESERVER": place.nameserver,
        "CLUSTER_NAME": place.cluster,
    }
    command = ["go", "test", "-json", "-count=1", *(["-run", tests] if tests else [])]
    output = _execute(
        _log_name("go", is_retry), [*command, "./mqgotest/..."], checkout / "golang", environment
    )
    return reports.of_go(output.read_text().splitlines())


SUITES: Final[dict[str, Suite]] = {
    "e2e-java-5.x": Suite(checkout="e2e", run=_module("e2e"), choose=_by_class),
    "integration": Suite(checkout="integration", run=_integration, choose=_by_class, groups=3),
    "e2e-java-4.x": Suite(checkout="e2e", run=_module("e2e-v4"), choose=_by_class),
    "e2e-go": Suite(checkout="e2e", run=_go, choose="|".join),
    "e2e-spring": Suite(checkout="e2e", run=_module("e2e-spring"), choose=_by_class),
}
