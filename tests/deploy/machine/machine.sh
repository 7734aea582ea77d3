#!/bin/bash
# An isolated machine for Docker, Kubernetes and systemd: private namespaces without a route out.
#     machine.sh run COMMAND...          run a command in a new machine, then remove the machine
#     machine.sh start NAME              start a machine and leave it running
#     machine.sh enter NAME COMMAND...   run a command in it
#     machine.sh stop NAME               end its processes and remove its files
set -euo pipefail
here=$(realpath "$(dirname "$0")")
checkout=$(realpath "$here/../../..")
cache=$(realpath -m "${DEPLOY_CACHE:-$checkout/build/deploy}")
venv=$(cd "$checkout" && realpath "${VENV:-.venv}")

fail() { echo "$*" >&2; exit 1; }

select_machine() {
    [[ $1 =~ ^[A-Za-z0-9_-]+$ ]] || fail "machine name '$1' is invalid: use letters and digits"
    state=$cache/machines/$1
}

# Children of the current cgroups, so that the limits of the caller still apply.
create_cgroups() {
    local controllers path mount child file
    while IFS=: read -r _ controllers path; do
        if [ -n "$controllers" ]; then
            mount=$(findmnt -nf -o TARGET -t cgroup -O "$controllers") || continue
        else
            mount=$(findmnt -nf -o TARGET -t cgroup2) || continue
        fi
        child=$mount${path%/}/dledger-deploy-$$
        mkdir "$child"
        echo "$child" >>"$state/cgroups"
        echo "$mount $controllers" >>"$state/hierarchies"
        # By default, all processes of the machine together would weigh as much as one outside.
        [ ! -e "$child/cpu.shares" ] || echo 10240 >"$child/cpu.shares"
        if [ "$controllers" = cpuset ]; then
            for file in cpuset.cpus cpuset.mems; do cat "$child/../$file" >"$child/$file"; done
        fi
    done </proc/self/cgroup
}

join_cgroups() {
    local cgroup
    while read -r cgroup; do
        echo "$BASHPID" >"$cgroup/cgroup.procs"
    done <"$state/cgroups"
}

# Print the process id of the machine's init. Fail if it is gone, even if its id was reused.
init_pid() {
    local pid
    pid=$(cat "$state/pid" 2>/dev/null) && [ "/proc/$pid/root/tmp" -ef "$state/tmp" ] && echo "$pid"
}

start() {
    [ ! -e "$state" ] || fail "$state exists: stop that machine first"
    findmnt -t cgroup -O memory >/dev/null || fail "the isolated machine needs cgroup v1"
    "$here/collect.sh" "$cache" "$(PYTHONPATH=$checkout "$venv/bin/python" -c \
        'from tests.support.released import NEWEST; print(NEWEST)')"
    mkdir -p "$state" "$cache/images"
    trap stop EXIT
    create_cgroups
    local python repository
    python=$("$venv/bin/python" -c 'import sys; print(sys.base_prefix)')
    repository=$(git -C "$checkout" rev-parse --path-format=absolute --git-common-dir)
    [ "$python" != /usr ] || fail "the machine has its own /usr: use a Python installed elsewhere"
    (
        join_cgroups
        exec setsid unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child \
            "$here/boot.sh" "$cache" "$state" "$checkout" "$repository" "$venv" "$python"
    ) </dev/null >"$state/boot.log" 2>&1 &
    until [ -e "$state/tmp/booted" ]; do
        kill -0 $! 2>/dev/null || fail "the machine did not start: $(cat "$state/boot.log")"
        sleep 0.1
    done
}

enter() (
    pid=$(init_pid) || fail "$state is not running: start it first"
    join_cgroups
    exec nsenter --target "$pid" --mount --net --pid --uts --ipc --cgroup \
        /usr/bin/env --ignore-environment --chdir "$checkout" \
        HOME=/root LANG=C.UTF-8 TERM="${TERM:-dumb}" \
        PATH="$venv/bin:/usr/sbin:/usr/bin:$cache/tools/bin" \
        PYTHONPATH="$checkout" PYTHONSAFEPATH=1 \
        PYTEST_ADDOPTS="-p no:cacheprovider --timeout 1800" HYPOTHESIS_STORAGE_DIRECTORY=/tmp/hypothesis \
        DEPLOY_PARTS="$cache" DEPLOY_STALE_IMAGE="${DEPLOY_STALE_IMAGE:-}" "$@"
)

stop() {
    local pid cgroup deadline=$((SECONDS + 120))
    # The kernel ends all other processes with the init, and their mounts and networks with them.
    if pid=$(init_pid); then kill -KILL "$pid"; fi
    [ ! -e "$state/cgroups" ] || while read -r cgroup; do
        while [ -d "$cgroup" ] && ! find "$cgroup" -depth -type d -delete 2>/dev/null; do
            ((SECONDS < deadline)) || fail "$cgroup still has processes"
            sleep 0.2
        done
    done <"$state/cgroups"
    rm -rf --one-file-system "$state"
}

main() {
    [ "$(id -u)" = 0 ] || fail "the isolated machine needs root"
    case ${1:-} in
        run) select_machine "run-$$"; start; enter "${@:2}" ;;
        start) select_machine "${2:-}"; start; trap - EXIT ;;
        enter) select_machine "${2:-}"; enter "${@:3}" ;;
        stop) select_machine "${2:-}"; stop ;;
        *) fail "$(sed -n '2,6s/^# //p' "$0")" ;;
    esac
    exit
}

main "$@"
