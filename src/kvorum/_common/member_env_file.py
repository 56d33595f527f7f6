"""Tells what manages a member's directory, and reads the addresses and credentials that the member
keeps there for ``kvorumctl`` and the client."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping
from enum import Enum
from typing import Final

from kvorum._common.run_dir import CLIENT_SOCKET, RUN_DIR
from kvorum._common.text_files import UnreadableTextError, read_text

DIR_ENV_VAR: Final = "KVORUM_DIR"
"""The environment variable that names the directory."""
CLIENT_ENV_FILE: Final = "kvorumctl.env"
"""The file with etcdctl's environment variables, as lines of ``NAME=value``."""
MEMBERS_VARIABLE: Final = "KVORUM_MEMBERS"
"""The variable in ``kvorumctl.env`` that lists the other members for ``kvorumctl doctor``. They are
not among the endpoints, because commands such as ``defrag`` would then run on all of them."""
INSTANCE_STATE_FILE: Final = "instance.json"
LOCAL_ID_FILE: Final = "local.id"
"""Identifies a store of ``embed.local``, until ``embed.join`` takes it over."""
NEW_LOCAL_ID_FILE: Final = "local.id.new"
"""Has the ID until the member's files exist. After that, missing ones mean lost data."""
UNFINISHED_RESTORE_FILE: Final = "restore.unfinished"
"""Exists from the start of ``kvorumutl restore-local`` until it has succeeded."""
# Most processes use neither pattern, so `re` compiles them on demand.
_ASSIGNMENT: Final = r"""(?mx)
    ^[ \t]* (?:export[ \t]+)? (?P<name>\w+) [ \t]*= (?:[ \t]+(?!\#))?
    (?: "(?P<escaped>(?:[^"\\]|\\[\s\S])*)"
      | (?P<shell> '[^']*' (?:(?:\\'|"'") '[^']*')* )
      | (?P<quote>["']) (?P<quoted>.*?) (?P=quote)
      | (?P<plain>.*?) )
    (?:[ \t]+\#.*)? [ \t]*$
"""
"""Only a value that is correctly quoted is read as a shell would. Members have saved the others
as they are, also JSON with its spaces, quotes and backslashes."""
_NEEDS_QUOTES: Final = r"""^[\s"']|\s#|\s$|\n"""


class DirectoryMode(Enum):
    """What has created a directory. Only that may start its member."""

    UP = "`kvorum up`"
    JOIN = "embed.join or `kvorum up --instances`"
    LOCAL = "embed.local"


def find_directory_mode(directory: str | os.PathLike[str]) -> DirectoryMode | None:
    """Return None if no member is managed in this directory, or this user cannot read it."""
    for name, mode in (
        (LOCAL_ID_FILE, DirectoryMode.LOCAL),
        (INSTANCE_STATE_FILE, DirectoryMode.JOIN),
        (CLIENT_ENV_FILE, DirectoryMode.UP),
    ):
        if os.path.exists(os.path.join(directory, name)):
            return mode
    return None


def format_socket_url(path: str) -> str:
    from urllib.parse import quote

    return f"unix://{quote(os.fsencode(path))}"


def read_env_file(path: str) -> dict[str, str]:
    """Return the variables in a file with lines of ``NAME=value``. Raises OSError.

    As in a shell, there may be comments, ``export``, and quotes around a value, which can then have
    several lines.
    """
    return {one["name"]: _unquote(one) for one in re.finditer(_ASSIGNMENT, read_text(path))}


def _unquote(assignment: re.Match[str]) -> str:
    if text := assignment["escaped"]:
        return re.sub(r'\\(?:([$`"\\])|\n)', r"\1", text)  # shlex knows only two of these
    if word := assignment["shell"]:
        return shlex.split(word)[0]
    return assignment["quoted"] or assignment["plain"] or ""


def read_env_file_or_empty(path: str) -> dict[str, str]:
    """Like `read_env_file`, but return no variables if the file cannot be opened."""
    try:
        return read_env_file(path)
    except UnreadableTextError:
        raise
    except OSError:
        return {}


def format_env_file(variables: Mapping[str, str]) -> str:
    """Return a file for `read_env_file`. Values are quoted only if it would misread them, because
    ``docker --env-file`` keeps quotes."""
    return "".join(
        f"{name}={shlex.quote(value) if re.search(_NEEDS_QUOTES, value) else value}\n"
        for name, value in variables.items()
    )


def read_member_client_env(directory: str) -> dict[str, str]:
    """Return etcdctl's variables for the member in the directory that `DIR_ENV_VAR` names. Raises
    ValueError unless they name a server, because a default could belong to another cluster."""
    if not directory:  # probably from a shell variable that is not set
        raise ValueError(f"{DIR_ENV_VAR} is set, but empty")
    if find_directory_mode(directory) is DirectoryMode.LOCAL:
        # The file has the path as the member sees it, which may be in another container.
        path = os.path.abspath(os.path.join(directory, RUN_DIR, CLIENT_SOCKET))
        return {"ETCDCTL_ENDPOINTS": format_socket_url(path)}
    try:
        variables = read_env_file(os.path.join(directory, CLIENT_ENV_FILE))
    except FileNotFoundError:
        reason = "does not exist"
        if os.path.isdir(directory):
            reason = f"has no {CLIENT_ENV_FILE}: it is not a member's directory, or not yet"
    except UnreadableTextError as error:
        reason = f"has a damaged {CLIENT_ENV_FILE}: {error.strerror}"
    except OSError as error:
        reason = f"cannot be read: {(error.strerror or 'unknown error').lower()}"
    else:
        if variables.get("ETCDCTL_ENDPOINTS"):
            return variables
        reason = f"has no ETCDCTL_ENDPOINTS in its {CLIENT_ENV_FILE}"
    raise ValueError(f"{DIR_ENV_VAR} is set, but {os.path.abspath(directory)} {reason}")
