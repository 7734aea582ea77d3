#!/bin/sh
# Install the programs that some tests need: Chromium, PostgreSQL, PgBouncer, MariaDB,
# systemd-analyze and promtool (as root on Debian or a derivative), axe-core (with npm) and Helm
# (with micromamba).
# A program that cannot be installed is reported; its tests are then skipped, or fail with NO_SKIPS=1.
set -eu
cd "$(dirname "$0")/.."
AXE_VERSION=4.14.1

if ! [ -f build/axe-core/node_modules/axe-core/axe.min.js ]; then
    npm install --silent --no-save --prefix build/axe-core "axe-core@$AXE_VERSION" >&2 \
        || echo "tests: could not install axe-core with npm" >&2
fi

if ! [ -x build/tools/helm ]; then
    mkdir -p build/tools
    { micromamba create --yes --quiet -p "$PWD/build/helm" -c conda-forge kubernetes-helm \
        && ln -sf ../helm/bin/helm build/tools/helm
    } >&2 || echo "tests: could not install Helm with micromamba" >&2
fi

has() { command -v "$1" >/dev/null 2>&1; }
missing=""
has chromium || [ -n "${CHROMIUM:-}" ] || missing="$missing chromium fonts-dejavu-core"
ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1 || has initdb || missing="$missing postgresql"
[ -x /usr/sbin/pgbouncer ] || has pgbouncer || missing="$missing pgbouncer"
[ -x /usr/sbin/mariadbd ] || has mariadbd || missing="$missing mariadb-server-core mariadb-client-core"
has systemd-analyze || missing="$missing systemd"
[ -n "$missing" ] || ! [ -x build/tools/promtool ] || exit 0
if [ "$(id -u)" != 0 ] || ! has apt-get; then
    echo "tests: only root on Debian can install the missing programs:$missing promtool" >&2
    exit 0
fi

export DEBIAN_FRONTEND=noninteractive
apt-get -qq update >&2 || true
if [ -n "$missing" ]; then
    # Tests start their own servers. Packages start theirs unless this file forbids it.
    if ! [ -e /usr/sbin/policy-rc.d ]; then
        trap 'rm -f /usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
        chmod +x /usr/sbin/policy-rc.d
    fi
    # shellcheck disable=SC2086 # a list of words
    apt-get -qq install -y --no-install-recommends $missing >&2 \
        || echo "tests: could not install$missing" >&2
fi
if ! [ -x build/tools/promtool ]; then
    # Installing the package would start a Prometheus server, so only the tool is extracted.
    mkdir -p build/tools
    cd build/tools
    { apt-get -qq download prometheus \
        && dpkg-deb --fsys-tarfile prometheus_*.deb | tar -x --strip-components 3 ./usr/bin/promtool
    } >&2 || echo "tests: could not install promtool" >&2
    rm -f prometheus_*.deb
fi
