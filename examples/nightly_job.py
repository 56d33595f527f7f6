"""A nightly job with fencing. Cron starts it on every host, but only one host does the work.

    0 2 * * *  python nightly_job.py report ./report.sh

The other hosts wait, and one of them takes over if the first one fails. The command receives a
fencing token in $FENCE, which increases with each attempt. If your storage rejects tokens lower
than one it has already seen, a host that was frozen during the job cannot overwrite newer results.
"""

import os
import subprocess
import sys
from datetime import date

from kvorum import Client, LeaseLost, Put


def main(job: str, command: list[str]) -> int:
    today = date.today().isoformat()
    done_key = f"job/{job}/done"
    with Client() as db, db.lock(f"lock/{job}") as lock:
        if db.get(done_key, default="").text == today:
            return 0
        fence = {"FENCE": str(lock.token)}
        code = subprocess.run(command, env=os.environ | fence).returncode
        if code == 0 and not db.commit(Put(done_key, today), when=lock):
            raise LeaseLost("another host has taken over the lock")
        return code


if len(sys.argv) < 3:
    sys.exit(__doc__)
try:
    sys.exit(main(sys.argv[1], sys.argv[2:]))
except LeaseLost as error:
    sys.exit(f"The job may run again on another host: {error}")
