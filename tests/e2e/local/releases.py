"""Virtual environments with their own copy of Kvorum, as a deployment creates for each release."""

from __future__ import annotations

import shutil
import site
import sysconfig
import venv
from pathlib import Path

import kvorum


def create_release(directory: Path, version: str = kvorum.__version__) -> Path:
    """Return its interpreter. The dependencies are those of the tests' environment."""
    venv.create(directory, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(directory)}))
    source = Path(kvorum.__file__).parent
    shutil.copytree(source, packages / "kvorum")
    for library in source.parent.glob("*kvorum*.so"):
        shutil.copy(library, packages)
    (packages / "dependencies.pth").write_text("\n".join(site.getsitepackages()))
    if version != kvorum.__version__:
        with (packages / "kvorum" / "version.py").open("a") as file:
            print(f"VERSION = {version!r}", file=file)
    return directory / "bin" / "python"
