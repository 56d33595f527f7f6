"""Configuration reload: copy settings from etcd to a file, and run a command after each change.

    python config_reload.py config/web/ /etc/web.json systemctl reload web

The file contains a consistent JSON snapshot of all keys with the prefix. While etcd
cannot be reached, the file does not change.
"""

import json
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path

from kvorum import Client, Entry


def write_if_changed(path: Path, settings: Mapping[str, Entry]) -> bool:
    """Write the settings to the file atomically, unless it already contains them. Return whether
    the file was written."""
    text = json.dumps({key: entry.text for key, entry in settings.items()}, indent=2)
    if path.exists() and path.read_text() == text:
        return False
    temp_path = path.with_name(path.name + ".new")
    temp_path.write_text(text)
    temp_path.replace(path)
    return True


def main(prefix: str, path: Path, command: list[str]) -> None:
    changed = threading.Event()
    with Client() as db:
        config = db.namespace(prefix)
        with config.mirror(on_change=lambda change: changed.set()) as settings:
            while True:
                changed.clear()
                if write_if_changed(path, settings) and subprocess.run(command).returncode != 0:
                    print("failed:", *command, file=sys.stderr)
                changed.wait()


if len(sys.argv) < 4:
    sys.exit(__doc__)
main(sys.argv[1], Path(sys.argv[2]), sys.argv[3:])
