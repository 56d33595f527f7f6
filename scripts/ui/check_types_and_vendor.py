"""Type-check the dashboard's scripts, and verify that its vendored files are unmodified.

If the npm registry is unreachable, the check fails in CI. Elsewhere, it only prints a warning.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from gen_gateway_types import OUTPUT_PATH, generate_declarations
from npm_packages import SCRIPT_DIR, NpmInstallError, build_node_env, install_npm_packages

VENDOR_DIR: Final = SCRIPT_DIR.parents[1] / "src/kvorum/_operations/sidecar/ui/vendor"
UPSTREAM_DIRS: Final = {
    "diff/array.js": "diff/libesm",
    "diff/base.js": "diff/libesm",
    "hooks.mjs": "preact/hooks/dist",
    "htm.module.js": "htm/dist",
    "inter-latin-wght-normal.woff2": "@fontsource-variable/inter/files",
    "preact.mjs": "preact/dist",
    "signals-core.mjs": "@preact/signals-core/dist",
    "signals.mjs": "@preact/signals/dist",
    "uPlot.esm.js": "uplot/dist",
    "uPlot.min.css": "uplot/dist",
}
"""The directory in node_modules that each vendored file comes from."""


def main() -> int:
    if OUTPUT_PATH.read_text() != generate_declarations():
        print("gateway.d.ts is out of date: python scripts/ui/gen_gateway_types.py")
        return 1
    try:
        node_modules = install_npm_packages()
    except NpmInstallError as error:
        print(f"The dashboard's types were not checked: {error}")
        return 1 if os.environ.get("CI") else 0
    modified = sorted(_find_modified_vendor_files(node_modules))
    if modified:
        print("vendored files differ from their npm packages:", *modified)
    command = [node_modules / ".bin" / "tsc", "--project", SCRIPT_DIR / "tsconfig.json"]
    return subprocess.run(command, env=build_node_env(), check=False).returncode or len(modified)


def _find_modified_vendor_files(node_modules: Path) -> set[str]:
    """Return the vendored files that are modified, missing, or not listed in `UPSTREAM_DIRS`."""
    files = (path for path in VENDOR_DIR.rglob("*") if path.is_file() and path.suffix != ".txt")
    shipped = {str(path.relative_to(VENDOR_DIR)): path for path in files}
    return (shipped.keys() ^ UPSTREAM_DIRS.keys()) | {
        name
        for name, path in shipped.items()
        if name in UPSTREAM_DIRS
        and path.read_bytes() != (node_modules / UPSTREAM_DIRS[name] / name).read_bytes()
    }


if __name__ == "__main__":
    sys.exit(main())
