"""Updates a derived file in a subprocess:
``python -m kvorum.member.backend.index_subprocess FILE MODULE``.

Python runs only one thread at a time. When a thread of the member wrote the key index, the member
handled 20% fewer puts, although the thread needed only a tenth of its CPU time.

The module must have a function ``worker``, which receives the file and returns the function that
handles requests. There is only one request at a time, so if the member is killed, this process
exits after the current request.
"""

from __future__ import annotations

import gc
import marshal
import os
import sys
from importlib import import_module
from pathlib import Path
from typing import IO, Any, Final

from kvorum.common.worker_processes import WorkerProcess
from kvorum.member.backend.derived_index_file import KeyIndexFile, generate_random_id

NICENESS: Final = 5
"""Gives priority to the member's own process."""
_MARSHAL_VERSION: Final = 2
"""The version of marshal's format that has no references, which takes half the time."""
_LENGTH_PREFIX_BYTES: Final = 8
"""The size of the length before each message, in bytes."""


class IndexWriterSubprocess:
    """The subprocess. It is started when needed, and must be used by only one thread at a time.

    ``token`` is a random ID.
    """

    def __init__(self, path: Path, module: str) -> None:
        self.token = generate_random_id()
        self._path = path
        self._module = module
        self._process: WorkerProcess | None = None

    def send_request(self, *request: Any) -> Any:
        """Send a request, and return the response. Both consist of Python's built-in types.

        Raises OSError if the process cannot be started, has exited or hangs. In this case, the
        request may or may not have been completed.
        """
        process = self._process
        if process is None:
            process = self._process = WorkerProcess(__name__, str(self._path), self._module)
        try:
            process.write(_encode_message(request))
            response = _read_message(process.output)
            if response is None:
                raise BrokenPipeError(f"the process that updates {self._path} has exited")
        except OSError:
            self.close()
            raise
        return response[0]

    def kill(self) -> None:
        """Kill the process. A thread that waits for its response gets an error."""
        if self._process is not None:
            self._process.kill()

    def close(self) -> None:
        """Stop the process until it is needed again."""
        process, self._process = self._process, None
        if process is not None:
            process.close()


def _encode_message(message: Any) -> bytes:
    data = marshal.dumps(message, _MARSHAL_VERSION)
    return len(data).to_bytes(_LENGTH_PREFIX_BYTES, "little") + data


def _read_message(source: IO[bytes]) -> Any:
    """Return the next message, or None at the end."""
    size = int.from_bytes(source.read(_LENGTH_PREFIX_BYTES), "little")
    data = source.read(size)
    return marshal.loads(data) if size and len(data) == size else None


def main(path: str, module: str) -> None:
    """Handle requests until the member exits.

    An error ends this process. The member then does the same work itself, and gets the same error.
    """
    os.nice(NICENESS)
    gc.disable()  # it would check thousands of rows again and again without finding a cycle
    handler = import_module(module).worker(KeyIndexFile(Path(path), None, lambda error: None))
    while request := _read_message(sys.stdin.buffer):
        sys.stdout.buffer.write(_encode_message((handler(*request),)))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
