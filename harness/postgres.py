"""Finds and runs PostgreSQL."""

from __future__ import annotations

import shutil
from pathlib import Path

# PostgreSQL refuses to run as root, so run it as the user "nobody", but let it access the files
# that root created.
DROP_PRIVILEGES = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
DROP_PRIVILEGES += ["--inh-caps=+dac_override", "--ambient-caps=+dac_override"]


def find_postgres_bin_dir() -> Path | None:
    """Return PostgreSQL's bin directory. Debian has one per version, outside of PATH."""
    path = shutil.which("postgres")
    if path:
        return Path(path).resolve().parent
    return max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
