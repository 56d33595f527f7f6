"""Backups with cron: save a verified snapshot, and keep the seven newest ones.

    python backup.py /var/backups/etcd 7

To restore a backup: etcdutl snapshot restore /var/backups/etcd/20261220-020000.db
"""

import sys
import time
from pathlib import Path

from kvorum import Client, Error


def main(directory: Path, keep: int) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / time.strftime("%Y%m%d-%H%M%S.db", time.gmtime())
    with Client() as db:
        revision = db.cluster.snapshot(path)
    print(f"{path}: {path.stat().st_size} bytes, revision {revision}")
    for old in sorted(directory.glob("*.db"))[:-keep]:
        old.unlink()


if len(sys.argv) != 3:
    sys.exit(__doc__)
try:
    main(Path(sys.argv[1]), int(sys.argv[2]))
except Error as error:
    sys.exit(f"Backup failed: {error}")
