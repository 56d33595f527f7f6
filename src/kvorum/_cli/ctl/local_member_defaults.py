"""Uses the member that ``kvorum up`` created on this machine, unless other servers are given.

The server and the login come from the member's ``kvorumctl.env``. In that file, the member also
keeps the list of the other members up to date, as ``KVORUM_MEMBERS``, for ``doctor``.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from typing import Final

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import (
    EXIT_BAD_ARGS,
    EXIT_BAD_CONNECTION,
    EXIT_ERROR,
    CommandError,
)
from kvorum._common.member_env_file import (
    DIR_ENV_VAR,
    MEMBERS_VARIABLE,
    DirectoryMode,
    find_directory_mode,
    read_env_file_or_empty,
    read_member_client_env,
)
from kvorum._common.run_dir import CLIENT_SOCKET, RUN_DIR, check_run_dir
from kvorum._wire.net.unix_sockets import shorten_socket_path

_ENDPOINT_FLAGS: Final = frozenset(("discovery-srv", "endpoints"))
_SECURITY_FLAGS: Final = frozenset(
    ("auth-jwt-token", "cacert", "cert", "insecure-skip-tls-verify", "insecure-transport", "key")
)
_LOGIN_FLAGS: Final = frozenset(("password", "user"))
_IDENTITY_FLAGS: Final = _LOGIN_FLAGS | {"auth-jwt-token", "cert"}
OTHER_MEMBERS_KEY: Final = "other members"
"""The entry of `Invocation.explicit_flags` that has the other members' URLs from the file. It is
not a flag. Only ``doctor`` and ``ui`` connect to them."""
PASSWORD_FILE_KEY: Final = "password file"
"""A similar entry with the path of the file, if the password is from there."""


def apply_local_member_defaults(invocation: Invocation, environ: Mapping[str, str]) -> None:
    """Set the remaining flags from the member's file. If a flag or a variable specifies a server,
    nothing is set, because the password in the file must not be sent to other servers. Raises
    `CommandError` if ``KVORUM_DIR`` cannot be used, or conflicts with ``ETCDCTL_ENDPOINTS``."""
    if DIR_ENV_VAR in environ and environ.get("ETCDCTL_ENDPOINTS"):
        from kvorum.client.settings import check_same_cluster

        try:
            check_same_cluster(environ["ETCDCTL_ENDPOINTS"], environ[DIR_ENV_VAR])
        except ValueError as error:
            raise CommandError(str(error), EXIT_BAD_ARGS) from None
    if _ENDPOINT_FLAGS.intersection(invocation.explicit_flags):
        return
    from kvorum._hosting.provisioning.member_dir import find_local_member_dir

    if DIR_ENV_VAR in environ:
        try:
            variables = read_member_client_env(environ[DIR_ENV_VAR])
        except ValueError as error:
            raise CommandError(str(error), EXIT_BAD_ARGS) from None
        # To a monitoring program, doctor's exit code 1 would mean that the store still works.
        is_doctor = invocation.path[-1].name == "doctor"
        check_local_store_runs(
            environ[DIR_ENV_VAR], EXIT_BAD_CONNECTION if is_doctor else EXIT_ERROR
        )
    elif "ETCDCTL_ENDPOINTS" in environ:
        raise CommandError("ETCDCTL_ENDPOINTS is set, but empty", EXIT_BAD_ARGS)
    elif _SECURITY_FLAGS.intersection(invocation.explicit_flags):
        return  # as with etcdctl, these are meant for the default server
    else:
        variables = read_env_file_or_empty(find_local_member_dir(environ).access_file)
    skipped = {
        *invocation.explicit_flags,
        *(_LOGIN_FLAGS if _IDENTITY_FLAGS.intersection(invocation.explicit_flags) else ()),
    }
    for flag in invocation.path[0].shared_flags:
        value = variables.get(f"ETCDCTL_{flag.name.upper()}")
        if value and flag.name not in skipped:
            invocation.explicit_flags[flag.name] = flag.parse_value(value)
    if "password" not in skipped:
        invocation.explicit_flags[PASSWORD_FILE_KEY] = find_local_member_dir(environ).access_file
    invocation.explicit_flags[OTHER_MEMBERS_KEY] = [
        url for url in variables.get(MEMBERS_VARIABLE, "").split(",") if url
    ]


def check_local_store_runs(directory: str, exit_code: int) -> None:
    """Raise `CommandError` if the directory has a store of ``embed.local`` that is not running."""
    if find_directory_mode(directory) is not DirectoryMode.LOCAL:
        return
    try:
        check_run_dir(run_dir := os.path.join(directory, RUN_DIR))
        with (
            socket.socket(socket.AF_UNIX) as probe,
            shorten_socket_path(os.path.join(run_dir, CLIENT_SOCKET)) as path,
        ):
            probe.setblocking(False)
            probe.connect(path)
    except (ConnectionRefusedError, FileNotFoundError):
        from kvorum._hosting.provisioning.member_dir import MemberDir
        from kvorum._hosting.provisioning.wait_reasons import load_wait_reason

        state = "is stopped. It runs while a program that has called embed.local uses it"
        if reason := load_wait_reason(MemberDir(directory)):  # embed.join has been called instead
            state = f"is waiting: {reason}"
        raise CommandError(
            f"the store in {os.path.abspath(directory)} {state}", exit_code
        ) from None
    except BlockingIOError:
        pass  # it is busy
    except OSError as error:
        raise CommandError(f"cannot use {error.filename or directory}: {error.strerror}") from None
