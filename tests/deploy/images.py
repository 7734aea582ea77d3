"""Docker and the images of the tests, built from the collected parts instead of a registry."""

import fcntl
import hashlib
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from tests.deploy.shell import daemon, daemon_log, eventually, run, succeeds

PYTHON_VERSION = "3.15"
PYTHON = f"python:{PYTHON_VERSION}-slim"
HOST_OPTIONS = (
    "--cap-add=SYS_ADMIN",
    "--cgroupns=private",
    "--security-opt=seccomp=unconfined",
    "--tmpfs=/run:exec",
    "--tmpfs=/run/lock",
)
BRIDGE, PACKAGES_PORT = "172.17.0.1", 26080
PACKAGES = f"http://{BRIDGE}:{PACKAGES_PORT}"
ARCHIVES_KEPT = 4

WITH_PYTHON = """
FROM scratch
COPY --from=system / /
COPY --from=cpython / /opt/python
ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8
RUN ln -s /opt/python/bin/python* /opt/python/bin/pip* /usr/local/bin/
"""
PYTHON_RECIPE = rf"""{WITH_PYTHON}
RUN printf '[global]\nno-index=1\ntrusted-host={BRIDGE}\nfind-links={PACKAGES}/wheelhouse/\n' \
    >/etc/pip.conf && echo 'deb [trusted=yes] {PACKAGES}/debs ./' >/etc/apt/sources.list
"""
HOST_RECIPE = rf"""{WITH_PYTHON}
COPY --from=wheelhouse / /wheelhouse
RUN printf '[global]\nno-index=1\nfind-links=/wheelhouse\n' >/etc/pip.conf \
 && systemctl mask systemd-sysctl systemd-binfmt systemd-modules-load getty.target console-getty
ENV container=docker
STOPSIGNAL SIGRTMIN+3
CMD ["sh", "-c", "mount -t cgroup2 cgroup2 /sys/fs/cgroup && exec /usr/lib/systemd/systemd"]
"""


def part(name: str) -> Path:
    """Return a path in the directory that `collect.sh` fills."""
    return Path(os.environ["DEPLOY_PARTS"], name)


def start_docker() -> None:
    """Start Docker, with the base image and the packages that deploy/Dockerfile needs."""
    _install_plugins()
    daemon(
        "dockerd", "dockerd", f"--bip={BRIDGE}/16", f"--dns={BRIDGE}", "--storage-driver=overlay2"
    )
    eventually(lambda: succeeds("docker", "version"), lambda: daemon_log("dockerd"))
    server = [sys.executable, "-m", "http.server", PACKAGES_PORT]
    daemon("packages", *server, "--bind", BRIDGE, "--directory", part(""))
    eventually(lambda: succeeds("curl", "--fail", PACKAGES), lambda: daemon_log("packages"))
    _from_parts(PYTHON, PYTHON_RECIPE, system="base", cpython="cpython")


def _install_plugins() -> None:
    plugins = Path.home() / ".docker/cli-plugins"
    if plugins.exists():
        return
    plugins.mkdir(parents=True)
    (plugins / "docker-compose").symlink_to(part("tools/bin/docker-compose"))
    # This build of buildx reports v0.0.0, which Compose takes for too old.
    buildx = part("tools/bin/docker-buildx")
    package = json.loads(next(part("tools/conda-meta").glob("docker-buildx-*")).read_text())
    (plugins / "docker-buildx").write_text(
        "#!/bin/sh\n"
        f'[ "$1" = docker-cli-plugin-metadata ] || exec "{buildx}" "$@"\n'
        f'"{buildx}" "$@" | sed s/v0.0.0+unknown/v{package["version"]}/\n'
    )
    (plugins / "docker-buildx").chmod(0o755)


def dledger(tag: str, source: Path, *options: str) -> str:
    """Build the image of a source tree with that tree's Dockerfile."""
    digest = hashlib.sha256(_image_id(PYTHON).encode())
    for file in [source / "deploy/Dockerfile", *build_context(source)]:
        digest.update(bytes(file.relative_to(source)) + b"\0" + file.read_bytes())
    command = ["docker", "build", "-f", "deploy/Dockerfile", "-t", tag, ".", *options]
    return _cached(tag, digest.hexdigest(), lambda: run(*command, cwd=source, timeout_s=1200))


def build_context(source: Path) -> list[Path]:
    """Return the files of a source tree that Docker receives."""
    rules = (source / "deploy/Dockerfile.dockerignore").read_text().split()
    tops = [source / rule[1:] for rule in rules if rule.startswith("!")]
    paths = [path for top in tops for path in (top, *top.rglob("*"))]
    return sorted(path for path in paths if path.is_file() and "__pycache__" not in path.parts)


def copy_build_context(source: Path, directory: Path) -> None:
    """Copy the files that a build needs into a writable directory."""
    for file in build_context(source):
        copy = directory / file.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)


def host() -> str:
    """Build the image of a host with systemd. Run it with `HOST_OPTIONS`."""
    return _from_parts(
        "localhost/host:1", HOST_RECIPE, system="host", cpython="cpython", wheelhouse="wheelhouse"
    )


def with_program(tag: str, program: str, *arguments: str, base: str = PYTHON) -> str:
    """Build an image whose entry point is one of this machine's self-contained programs."""
    recipe = (
        f"FROM {base}\nCOPY {program} /usr/bin/\nENTRYPOINT {json.dumps([program, *arguments])}"
    )
    with tempfile.TemporaryDirectory() as context:
        shutil.copy(shutil.which(program), context)
        run("docker", "build", "-t", tag, "-f", "-", context, input=recipe)
    return tag


def _from_parts(tag: str, recipe: str, **parts: str) -> str:
    versions = "".join(part(f"{name}.done").read_text() for name in parts.values())
    contexts = [f"--build-context={alias}={part(name)}" for alias, name in parts.items()]
    key = hashlib.sha256((recipe + versions).encode()).hexdigest()
    return _cached(
        tag, key, lambda: run("docker", "build", "-t", tag, *contexts, "-", input=recipe)
    )


def _image_id(tag: str) -> str:
    return run("docker", "images", "--quiet", tag)


def _cached(tag: str, key: str, build: Callable[[], object]) -> str:
    """Load the image with this key from the cache that all machines share, or build and save it."""
    directory = part("images") / tag.replace("/", "-").replace(":", "-")
    directory.mkdir(exist_ok=True)
    if os.environ.get("DEPLOY_STALE_IMAGE") and _image_id(tag):
        return tag
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        archives = sorted(directory.glob("*.tar"), key=lambda path: -path.stat().st_mtime)
        if os.environ.get("DEPLOY_STALE_IMAGE") and archives:
            key = archives[0].stem
        archive, alias = directory / f"{key}.tar", f"localhost/cached:{key}"
        if not archive.exists():
            build()
            run("docker", "tag", tag, alias)
            run("docker", "save", "--output", archive, alias)
            for outdated in archives[ARCHIVES_KEPT - 1 :]:
                outdated.unlink()
        elif not _image_id(alias):
            run("docker", "load", "--input", archive)
    run("docker", "tag", alias, tag)
    return tag
