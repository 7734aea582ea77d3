#!/bin/bash
# Collect the parts of the isolated machine into the directory $1. Complete parts are kept.
# $2 is the commit of the previous release.
# This is the only step of `make test-deploy` that uses the network.
set -euo pipefail
checkout=$(realpath "$(dirname "$0")/../../..")
previous=$2
mkdir -p "$1" && cd "$1"
exec 9>collect.lock && flock 9
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8

# Run the function $1, which fills the directory $1, unless its text and the input $2 are unchanged.
part() {
    local key
    key=$({ declare -f "$1"; echo "${2:-}"; } | sha256sum)
    [ "$(cat "$1.done" 2>/dev/null)" != "$key" ] || return 0
    echo "collecting $1; the log is $PWD/$1.log"
    rm -rf --one-file-system "$1" "$1.done"
    "$1" >"$1.log" 2>&1
    echo "$key" >"$1.done"
}

apt_here() {
    apt-get update && apt-get -o DPkg::Lock::Timeout=600 install --yes "$@"
}

apt_in() {
    unshare --mount --pid --fork --root="$1" --mount-proc \
        apt-get --yes --no-install-recommends -o Dpkg::Options::=--force-unsafe-io "${@:2}"
}

# Copy the base system to $1, ready to install packages without starting their services.
derive() {
    cp -a base "$1"
    cp /etc/hosts /etc/resolv.conf "$1/etc/"
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$1/usr/sbin/policy-rc.d"
    apt_in "$1" update
}

trim() {
    rm -rf "$1"/var/cache/apt/{*.bin,archives/*.deb} "$1"/var/lib/apt/lists/* \
        "$1"/usr/share/{doc,locale}/*
    : >"$1/etc/resolv.conf"
    echo "127.0.0.1 localhost" >"$1/etc/hosts"
}

base() {
    command -v debootstrap || apt_here debootstrap
    unshare --mount debootstrap --variant=minbase --include=ca-certificates,netbase trixie base
    trim base
}

# The root of the isolated machine.
node() {
    derive node
    apt_in node install docker.io docker-cli containerd runc containernetworking-plugins \
        iptables iproute2 tini dnsmasq-base procps curl git openssl busybox-static
    trim node
}

# The root of a host with systemd.
host() {
    derive host
    apt_in host install systemd dbus procps iproute2 sudo curl
    trim host
}

# The Debian packages that deploy/Dockerfile installs.
debs() {
    command -v dpkg-scanpackages || apt_here dpkg-dev
    mkdir debs && derive debs/root
    apt_in debs/root install --download-only binutils
    mv debs/root/var/cache/apt/archives/*.deb debs/
    rm -rf --one-file-system debs/root
    (cd debs && dpkg-scanpackages . >Packages)
}

tools() {
    micromamba create --yes -p "$PWD/tools" -c conda-forge kubernetes-{server,node,client}=1.34 \
        kubernetes-helm etcd docker-compose docker-buildx restic seaweedfs
}

# The Python of the images, which have it at /opt/python.
cpython() {
    micromamba create --yes -p "$PWD/cpython" --relocate-prefix /opt/python -c conda-forge \
        python=3.15 pip
    cpython/bin/python -m compileall -q -x '/tests?/' cpython/lib/python3.15
}

# Those of this checkout, and of the previous release, from which the tests upgrade.
requirements() {
    cpython/bin/python - "$checkout/pyproject.toml" \
        <(git -C "$checkout" show "$previous:pyproject.toml") <<'END'
import pathlib, sys, tomllib
file, previous = (tomllib.loads(pathlib.Path(path).read_text()) for path in sys.argv[1:])
project = file["project"]
print(*previous["project"]["dependencies"], sep="\n")
print(*file["build-system"]["requires"], *project["dependencies"], sep="\n")
print(*project["optional-dependencies"]["console"], sep="\n")
END
}

wheelhouse() {
    cpython/bin/python -m pip wheel --wheel-dir wheelhouse --requirement <(requirements)
}

{ part base; part node; part debs; part host; } &
debian=$!
part cpython
part wheelhouse "$(requirements)"
part tools
wait "$debian"
