"""Makes a Python process on Linux appear to be running on macOS. It takes effect when this
directory is in PYTHONPATH.

It removes the APIs that macOS lacks, and adds those that only macOS has. The process still uses the
Linux kernel and the Linux builds of compiled libraries such as LMDB and uvloop.
"""

import ctypes
import errno
import fcntl
import os
import resource
import select
import socket
import sys
import sysconfig
import time
from types import SimpleNamespace

MISSING_ATTRIBUTES = {
    os: "pipe2 fdatasync posix_fallocate posix_fadvise POSIX_FADV_ sched_getaffinity"
    " sched_setaffinity eventfd memfd_create pidfd_open splice copy_file_range getrandom getxattr"
    " setxattr listxattr removexattr O_DIRECT O_TMPFILE O_PATH O_NOATIME",
    socket: "SOCK_NONBLOCK SOCK_CLOEXEC SO_PEERCRED SO_PASSCRED SO_DOMAIN SO_PROTOCOL TCP_INFO"
    " TCP_QUICKACK TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK MSG_MORE AF_NETLINK",
    select: "epoll POLLRDHUP",
    fcntl: "F_SETPIPE_SZ F_GETPIPE_SZ F_OFD_",
    resource: "prlimit RUSAGE_THREAD",
    time: "CLOCK_BOOTTIME",
}
"""The attributes that each module lacks on macOS. A name that ends in an underscore matches all
attributes with that prefix."""
MISSING_IN_LIBC = ("prctl", "mallopt", "malloc_trim")
OPEN_MAX = 10240

_fcntl, _fsync, _dlsym = fcntl.fcntl, os.fsync, ctypes.CDLL.__getitem__
_getrlimit, _setrlimit = resource.getrlimit, resource.setrlimit


def fake_fcntl(fd, command, argument=0):
    if command == fcntl.F_FULLFSYNC:
        return _fsync(fd) or 0
    if command == fcntl.F_GETPATH:
        return os.readlink(b"/dev/fd/%d" % fd).ljust(len(argument), b"\0")
    return _fcntl(fd, command, argument)


def fake_fsync(fd):
    raise AssertionError("fsync leaves the data in the drive's cache")


def fake_dlsym(library, name):
    if name in MISSING_IN_LIBC:
        raise AttributeError(f"dlsym({name}): symbol not found")
    return _dlsym(library, name)


def fake_getrlimit(which):
    soft, hard = _getrlimit(which)
    return soft, resource.RLIM_INFINITY if which == resource.RLIMIT_NOFILE else hard


def fake_setrlimit(which, limits):
    is_nofile = which == resource.RLIMIT_NOFILE
    if which == resource.RLIMIT_DATA or (is_nofile and not 0 <= limits[0] <= OPEN_MAX):
        raise ValueError("current limit exceeds maximum limit")
    hard = _getrlimit(which)[1]
    _setrlimit(which, (min(limits[0], hard), hard) if is_nofile else limits)


def hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


# Load the config variables before changing sys.platform, because the name of the file that contains
# them depends on the platform.
sysconfig.get_config_vars()
sys.platform = "darwin"
sys.modules["caio"] = None
sys.addaudithook(hide_proc)
for module, text in MISSING_ATTRIBUTES.items():
    names = text.split()
    prefixes = tuple(name for name in names if name.endswith("_"))
    for name in dir(module):
        if name in names or name.startswith(prefixes):
            delattr(module, name)
# Force `selectors` to be imported again, because it may already have chosen epoll.
sys.modules.pop("selectors", None)
# The real process_cpu_count (Python 3.13+) calls sched_getaffinity, which macOS lacks.
os.process_cpu_count = os.cpu_count
sys.modules["_scproxy"] = SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)
fcntl.F_GETPATH, fcntl.F_FULLFSYNC = 50, 51
fcntl.fcntl, os.fsync, ctypes.CDLL.__getitem__ = fake_fcntl, fake_fsync, fake_dlsym
resource.getrlimit, resource.setrlimit = fake_getrlimit, fake_setrlimit
fake_setrlimit(resource.RLIMIT_NOFILE, (256, resource.RLIM_INFINITY))
