#!/bin/bash
# The first process of the isolated machine. Arguments: the cache, the machine's directory, and the
# directories to show read-only at their usual paths.
set -euo pipefail
[ $$ = 1 ] || { echo "start this script with machine.sh" >&2; exit 1; }
cache=$1 state=$2
shift 2
cd "$state"
read -r pid _ </proc/self/stat && echo "$pid" >pid

mkdir root upper work
mount -t overlay -o "lowerdir=$cache/node,upperdir=upper,workdir=work" overlay root
# Containers use overlays too, which cannot be written to another overlay.
for directory in tmp var/lib var/log; do
    mkdir -p $directory && mount --bind $directory root/$directory
done
chmod 1777 tmp
cd root
for directory in "$@" "$cache"; do
    mkdir -p ".$directory" && mount --bind -o ro "$directory" ".$directory"
done
mount --bind "$cache/images" ".$cache/images"

mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs run
# dockerd and the kubelet would change settings of the whole kernel.
for directory in kernel vm fs; do mount --bind -o ro proc/sys/$directory proc/sys/$directory; done
for setting in kernel/panic=10 kernel/panic_on_oops=1 vm/overcommit_memory=1; do
    file=run/$(basename "${setting%=*}")
    echo "${setting#*=}" >"$file" && mount --bind "$file" "proc/sys/${setting%=*}"
done

mount -t tmpfs -o mode=755 tmpfs dev
mkdir dev/pts dev/shm
mount -t tmpfs tmpfs dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
cp -a /dev/{null,zero,full,random,urandom,tty} dev/
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
ln -s fd/0 dev/stdin && ln -s fd/1 dev/stdout && ln -s fd/2 dev/stderr
ln -s null dev/kmsg

mount -t tmpfs tmpfs sys/fs/cgroup
while read -r target controllers; do
    mkdir -p ".$target"
    case $controllers in
        "") mount -t cgroup2 cgroup2 ".$target" ;;
        name=*) mount -t cgroup -o "none,$controllers" cgroup ".$target" ;;
        *) mount -t cgroup -o "$controllers" cgroup ".$target" ;;
    esac
done <"$state/hierarchies"

mkdir old && pivot_root . old
cd / && export PATH=/usr/sbin:/usr/bin
umount --lazy old
mount --make-rshared /
ip link set lo up
hostname node
echo "127.0.0.1 localhost node" >/etc/hosts
touch /tmp/booted
exec env --ignore-environment tini -- sleep infinity
