"""Compile ``proto/`` into a descriptor set and type stubs for ``kvorum._wire.pb``.

Run ``make generate`` after changing a .proto file. The results are committed, so that neither users
nor the tests need protoc.
"""

from __future__ import annotations

import re
import sys
import tempfile
from pathlib import Path

from grpc_tools import protoc

ROOT = Path(__file__).resolve().parent.parent
PROTO_DIR = ROOT / "proto"
OUTPUT_DIR = ROOT / "src" / "kvorum" / "_wire" / "pb"
IMPORT_PATTERN = re.compile(r"^import (\w+)_pb2 as", re.MULTILINE)
FROM_IMPORT_PATTERN = re.compile(r"^from (\w+)_pb2 import", re.MULTILINE)


def main() -> int:
    sources = sorted(p.name for p in PROTO_DIR.glob("*.proto"))
    with tempfile.TemporaryDirectory() as tmp:
        status = protoc.main(
            [
                "protoc",
                f"-I{PROTO_DIR}",
                f"--descriptor_set_out={OUTPUT_DIR / 'descriptors.binpb'}",
                f"--plugin=protoc-gen-mypy={Path(sys.executable).parent / 'protoc-gen-mypy'}",
                f"--mypy_out=quiet:{tmp}",
                *sources,
            ]
        )
        if status:
            return int(status)
        for stub in sorted(Path(tmp).glob("*_pb2.pyi")):
            name = stub.name.removesuffix("_pb2.pyi")
            text = IMPORT_PATTERN.sub(r"import kvorum._wire.pb.\1 as", stub.read_text())
            (OUTPUT_DIR / f"{name}.pyi").write_text(
                FROM_IMPORT_PATTERN.sub(r"from kvorum._wire.pb.\1 import", text)
            )
            module = OUTPUT_DIR / f"{name}.py"
            if not module.exists():
                print(f"{module} is missing: create it, using a sibling module as a template")
                return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
