"""The results of ``verify`` for one file or directory."""

from __future__ import annotations

from pathlib import Path
from typing import Final

MAX_LISTED_PROBLEMS: Final = 20
"""The maximum number of problems that are listed individually."""


class VerifyFindings:
    """A summary of the contents of ``path``, the corruption in it, and the data that is lost."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.summary = ""
        self._problems: list[str] = []
        self._lost_data: list[str] = []
        self._omitted_count = 0

    def add_problem(self, problem: str, lost: str) -> None:
        if len(self._problems) < MAX_LISTED_PROBLEMS:
            self._problems.append(problem)
            self._lost_data.append(lost)
        else:
            self._omitted_count += 1

    @property
    def is_intact(self) -> bool:
        return not self._problems

    @property
    def problems(self) -> list[str]:
        return self._problems + (
            [f"{self._omitted_count} other places"] if self._omitted_count else []
        )

    @property
    def lost_data(self) -> list[str]:
        """The lost data without duplicates, in the order in which it was found."""
        return list(dict.fromkeys(text for text in self._lost_data if text))
