"""CSV import: store each row of a file as JSON under its own key.

    python import_csv.py users.csv user/

The first column is used as the key. Rerun the script whenever the file changes. It writes only
the rows that differ, so programs that watch the keys see only real changes. It deletes nothing.
"""

import csv
import json
import sys
from collections.abc import Iterator
from pathlib import Path

from kvorum import Client


def read_rows(path: Path, prefix: str) -> Iterator[tuple[str, bytes]]:
    with path.open(newline="", encoding="utf-8") as file:
        for row in csv.DictReader(file):
            name = next(iter(row.values()))
            if not name:
                sys.exit(f"{path}: the first column of this row is empty: {row}")
            yield prefix + name, json.dumps(row).encode()


def main(path: Path, prefix: str) -> None:
    with Client() as db:
        existing = {entry.key: entry.value for entry in db.range(prefix=prefix)}
        new = dict(read_rows(path, prefix))
        written = db.put_many(pair for pair in new.items() if existing.get(pair[0]) != pair[1])
    print(f"{written} written, {len(new) - written} unchanged, ", end="")
    print(f"{len(existing.keys() - new.keys())} not in the file")


if len(sys.argv) != 3:
    sys.exit(__doc__)
main(Path(sys.argv[1]), sys.argv[2])
