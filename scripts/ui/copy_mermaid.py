"""Copy Mermaid into the documentation's assets, so that the site needs no other host.

If the npm registry is unreachable, this fails in CI. Elsewhere, it only prints a warning.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from shutil import copy

from scripts.ui.npm_packages import SCRIPT_DIR, NpmInstallError, install_npm_packages


def copy_mermaid(docs_dir: Path) -> None:
    """Put the library next to diagrams.js, which loads it. Raises NpmInstallError."""
    copy(install_npm_packages() / "@mermaid-js/tiny/dist/mermaid.tiny.js", docs_dir / "assets")


def main() -> int:
    try:
        copy_mermaid(SCRIPT_DIR.parents[1] / "docs")
    except NpmInstallError as error:
        print(f"Mermaid was not installed, so the site may show its diagrams as text: {error}")
        return 1 if os.environ.get("CI") else 0
    return 0


if __name__ == "__main__":
    sys.exit(main())
