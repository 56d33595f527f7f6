"""The exit codes of ``kvorum``. Programs that supervise a member act on them."""

from __future__ import annotations

from typing import Final

EXIT_OK: Final = 0
"""The command succeeded, or the member stopped because it was removed from its cluster."""
EXIT_FAILED: Final = 1
"""The settings are invalid, the start failed, or an error such as a full disk stopped the member.
The end of the output or the log says why."""
EXIT_BAD_FLAGS: Final = 2
"""A flag is unknown, or its value cannot be parsed. The two proxies exit with 1 instead."""
EXIT_LOG_LOST: Final = 3
"""The member's write-ahead log is missing, damaged or outdated. Unless its volume is just not
mounted yet, the member has to be replaced. The last line of its output has the commands."""
