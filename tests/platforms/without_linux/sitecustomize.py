"""Hides from a Python process what Linux has and macOS lacks. Put this folder on `PYTHONPATH`.

psutil keeps its access to /proc, because it has its own implementation for macOS.
"""

import _socket
import errno
import fcntl
import os
import resource
import select
import sys

LINUX_NAMES = {
    os: "O_DIRECT O_NOATIME O_PATH O_TMPFILE copy_file_range eventfd fdatasync memfd_create "
    "pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity sched_setaffinity splice",
    resource: "prlimit",
    select: "epoll",
    _socket: "MSG_MORE SO_PEERCRED TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
}
LINUX_FOLDERS = ("/proc/", "/sys/", "/dev/shm/", "/run/systemd/")
OPEN_FILES = 256  # the default soft limit
F_FULLFSYNC = 51
drive_flushes = 0


def check_path(path):
    if isinstance(path, int | None) or not f"{os.fsdecode(path)}/".startswith(LINUX_FOLDERS):
        return
    frame = sys._getframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("psutil"):
            return
        frame = frame.f_back
    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        check_path(arguments[0])
    elif event == "socket.bind":
        host = str(arguments[1][0])
        if host.startswith("127.") and host != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))


def checked(function):
    def call(path, *arguments, **options):
        check_path(path)
        return function(path, *arguments, **options)

    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if function in supported:
            supported.add(call)
    return call


def control_file(file, command, argument=0, plain=fcntl.fcntl):
    global drive_flushes
    if command != F_FULLFSYNC:
        return plain(file, command, argument)
    drive_flushes += 1
    return os.fsync(file)


def hide():
    _socket.TCP_KEEPALIVE = _socket.TCP_KEEPIDLE
    fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, control_file
    for module, names in LINUX_NAMES.items():
        for name in names.split():
            vars(module).pop(name, None)
    os.stat, os.lstat, os.readlink = map(checked, (os.stat, os.lstat, os.readlink))
    sys.addaudithook(audit)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, hard))


if sys.platform == "linux":
    hide()
