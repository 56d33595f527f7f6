"""``edit``, which opens a value in an editor, and writes it back unless another client has
changed it in the meantime.

If the value has changed, the command says where the edited text is saved.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tempfile

from kvorum._cli.ctl.connection import Connection, encode_arg, require_args
from kvorum._cli.ctl.error_messages import to_command_error
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import CommandError, escape_braces
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import Error
from kvorum.client.rpc_methods import RANGE, TXN


def run_edit(invocation: Invocation) -> int:
    [name] = require_args(invocation, 1, 1, "edit requires exactly one key")
    connection = Connection(invocation, limits_requests=False)
    key = encode_arg(name)
    kvs = connection.request(RANGE, pb.RangeRequest(key=key)).kvs
    before = kvs[0].value if kvs else b""
    # An extension like ``.yaml`` enables the editor's syntax highlighting.
    fd, path = tempfile.mkstemp(prefix="kvorumctl-", suffix=os.path.splitext(name)[1][:9])
    with open(fd, "wb") as file:
        file.write(before)
    after = _run_editor(path, before)
    if after == before:
        os.unlink(path)
        sys.stdout.write("Nothing was changed\n")
        return 0
    saved_hint = f". Your text is saved in {path}"
    try:
        is_written = _put_if_unchanged(connection, key, after, kvs[0].mod_revision if kvs else 0)
    except Error as error:
        raise to_command_error(error, invocation, "{}" + escape_braces(saved_hint)) from None
    if not is_written:
        raise CommandError(f"another client has changed {name} in the meantime{saved_hint}")
    os.unlink(path)
    sys.stdout.write("OK\n")
    return 0


def _run_editor(path: str, before: bytes) -> bytes:
    """Run the editor, and return the edited value. Editors add a line break at the end, which is
    removed unless the value had one."""
    editor = os.environ.get("VISUAL") or os.environ.get("EDITOR") or "vi"
    try:
        # The variable may contain arguments, as in `code --wait`.
        code = subprocess.run([*shlex.split(editor), path], check=False).returncode
    except OSError as error:
        os.unlink(path)
        raise CommandError(
            f"cannot run the editor {editor}: {error.strerror}. To use another one, set EDITOR"
        ) from None
    if code:
        os.unlink(path)
        raise CommandError(f"the editor {editor} exited with code {code}. Nothing was changed")
    with open(path, "rb") as file:
        after = file.read()
    return after if before.endswith(b"\n") else after.removesuffix(b"\n")


def _put_if_unchanged(connection: Connection, key: bytes, value: bytes, revision: int) -> bool:
    """Write a key if it still has this revision (0 if it does not exist). The key keeps its lease.
    Return whether it was written."""
    unchanged = pb.Compare(key=key, target=pb.Compare.MOD, mod_revision=revision)
    # Servers refuse ``ignore_lease`` for a key that does not exist.
    put = pb.PutRequest(key=key, value=value, ignore_lease=revision > 0)
    request = pb.TxnRequest(compare=[unchanged], success=[pb.RequestOp(request_put=put)])
    return connection.request(TXN, request).succeeded
