"""Reads the addresses and credentials that a member keeps in its directory for its clients.

``kvorum up`` and ``embed.join`` write the file. ``kvorumctl`` and the client read it.
"""

from __future__ import annotations

import os
from typing import Final

DIR_ENV_VAR: Final = "KVORUM_DIR"
"""The environment variable that names the directory."""
CLIENT_ENV_FILE: Final = "kvorumctl.env"
"""The file with etcdctl's environment variables, as lines of ``NAME=value``."""
PASSWORD_FILE: Final = os.path.join("tls", "passwords")
"""Only exists with ``embed.join``: the passwords of the machines' user, one for each secret."""


def has_join_tokens(directory: str) -> bool:
    """Whether ``kvorum up`` has created this directory."""
    return os.path.exists(os.path.join(directory, CLIENT_ENV_FILE)) and not os.path.exists(
        os.path.join(directory, PASSWORD_FILE)
    )


def read_env_file(path: str) -> dict[str, str]:
    """Return the variables in a file with lines of ``NAME=value``. Raises OSError, and ValueError
    if it is not UTF-8."""
    with open(path, encoding="utf-8") as file:
        return dict(line.rstrip("\n").partition("=")[::2] for line in file)


def read_member_client_env(directory: str) -> dict[str, str]:
    """Return etcdctl's variables for the member in the directory that `DIR_ENV_VAR` names. Raises
    ValueError unless they name a server, because a default could belong to another cluster."""
    if not directory:  # probably from a shell variable that is not set
        raise ValueError(f"{DIR_ENV_VAR} is set, but empty")
    try:
        variables = read_env_file(os.path.join(directory, CLIENT_ENV_FILE))
    except FileNotFoundError:
        reason = "does not exist"
        if os.path.isdir(directory):
            reason = f"has no {CLIENT_ENV_FILE}: it is not a member's directory, or not yet"
    except OSError as error:
        reason = f"cannot be read: {(error.strerror or 'unknown error').lower()}"
    except ValueError:
        reason = f"has a damaged {CLIENT_ENV_FILE}"
    else:
        if variables.get("ETCDCTL_ENDPOINTS"):
            return variables
        reason = f"has no ETCDCTL_ENDPOINTS in its {CLIENT_ENV_FILE}"
    raise ValueError(f"{DIR_ENV_VAR} is set, but {os.path.abspath(directory)} {reason}")
