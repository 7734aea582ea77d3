"""Fixtures of `make test-deploy`, which runs pytest inside an isolated machine."""

import os
import sys
from pathlib import Path

import pytest

from tests.deploy import images
from tests.deploy.kubernetes_node import KubernetesNode
from tests.deploy.shell import ROOT, run
from tests.support.released import NEWEST

ISOLATED = "DEPLOY_PARTS" in os.environ
collect_ignore_glob = [] if ISOLATED else ["*"]


@pytest.fixture(scope="session", autouse=True)
def isolated() -> None:
    """Refuse to start daemons and change networks on a real machine."""
    if not ISOLATED:
        pytest.fail("these tests need the isolated machine: run `make test-deploy`", pytrace=False)


@pytest.fixture(scope="session")
def docker() -> None:
    images.start_docker()


@pytest.fixture(scope="session")
def old_source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source tree of the previous release."""
    directory = tmp_path_factory.mktemp("released")
    archive = directory.with_suffix(".tar")
    run("git", "-c", "safe.directory=*", "archive", "--output", archive, NEWEST, cwd=ROOT)
    run("tar", "-xf", archive, "-C", directory)
    return directory


@pytest.fixture(scope="session")
def image(docker: None) -> str:
    return images.dledger("localhost/dledger:new", ROOT)


@pytest.fixture(scope="session")
def old_image(docker: None, old_source: Path) -> str:
    """The previous release, on the only Python that the machine has."""
    python = f"--build-arg=PYTHON={images.PYTHON_VERSION}"
    return images.dledger("localhost/dledger:old", old_source, python)


@pytest.fixture(scope="session")
def host_image(docker: None) -> str:
    return images.host()


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return _build_wheel(ROOT, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="session")
def old_wheel(old_source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return _build_wheel(old_source, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="session")
def kubernetes(image: str, old_image: str) -> KubernetesNode:
    node = KubernetesNode()
    node.start()
    node.load_image(image)
    node.load_image(old_image)
    return node


def _build_wheel(source: Path, directory: Path) -> Path:
    images.copy_build_context(source, directory)
    build = [sys.executable, "-m", "build", "--wheel", "--no-isolation"]
    run(*build, cwd=directory, env={"PYTHONPATH": ""})
    return next(directory.glob("dist/*.whl"))
