"""A rate limit shared by all hosts: run a command, unless it has run too often recently.

    python rate_limit.py mails 100 3600 sendmail ada@example.com

This allows 100 commands per hour for the name "mails", across all hosts. Over the limit, it exits
with code 75 ("try again later") without running the command. The hosts' clocks must be in sync.
"""

import subprocess
import sys

from kvorum import Client, WaitTimeout
from kvorum.recipes import RateLimiter

if len(sys.argv) < 5:
    sys.exit(__doc__)
name, limit, seconds, *command = sys.argv[1:]
with Client() as db:
    try:
        RateLimiter(db, f"rate/{name}", int(limit), per=float(seconds)).wait(timeout=0)
    except WaitTimeout:
        sys.exit(75)
sys.exit(subprocess.run(command).returncode)
