"""``snapshot save``, which writes a member's database to a file.

It waits for the member to prepare the snapshot, however long that takes, unless
``--command-timeout`` is given.
"""

from __future__ import annotations

import sys

from kvorum._cli.ctl.async_helpers import ClusterConnections, run_with_connections
from kvorum._cli.ctl.connection import require_args
from kvorum._cli.ctl.error_messages import to_command_error
from kvorum._cli.ctl.printer import format_name
from kvorum._cli.ctl.server_progress import get_timeout_hint
from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_INTERRUPTED, CommandError
from kvorum._cli.framework.progress_bar import ProgressBar
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio import snapshot
from kvorum.client.errors import Error


def run_snapshot_save(invocation: Invocation) -> int:
    [path] = require_args(invocation, 1, 1, "snapshot save expects one argument <filename>")
    # Here and below: etcdctl uses the same exit code for all errors when saving a backup.
    if len(invocation["endpoints"]) != 1:
        names = " ".join(invocation["endpoints"])
        raise CommandError(
            f"snapshot must be requested to one selected node, not multiple [{names}]",
            EXIT_INTERRUPTED,
        )
    bar = ProgressBar("saved", "B")
    version = ""
    # As in etcdctl, the default timeout does not apply to this command.
    has_timeout = "command-timeout" in invocation.explicit_flags

    def on_chunk(chunk: pb.SnapshotResponse) -> None:
        nonlocal version
        version = chunk.version or version
        bar.advance(len(chunk.blob), chunk.remaining_bytes)

    async def save_snapshot(connections: ClusterConnections) -> None:
        bar.set_phase("Waiting for the member to prepare the snapshot")
        await snapshot.save_snapshot(
            connections.transport, connections.view, path, on_chunk, patient=not has_timeout
        )

    try:
        run_with_connections(invocation, save_snapshot)
    except Error as error:
        hint = get_timeout_hint(error) if has_timeout else ""
        raise to_command_error(error, invocation, code=EXIT_INTERRUPTED, hint=hint) from None
    except OSError as error:
        text = f"open {error.filename}: {(error.strerror or '').lower()}"
        raise CommandError(f"could not open {error.filename} ({text})", EXIT_INTERRUPTED) from None
    finally:
        bar.close()
    sys.stdout.write(f"Snapshot saved at {format_name(path)}\n")
    if version:
        sys.stdout.write(f"Server version {format_name(version)}\n")
    return 0
