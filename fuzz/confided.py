"""A cluster of `kvorum up` that knows secrets, and a guest who must not learn them."""

from __future__ import annotations

import http.client
import json
import re
from base64 import b64decode, b64encode
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fuzz.case import Case, Wrong, asked
from fuzz.world import Means
from kvorum.commands.up.tokens import parse_token
from tests.harness.machines import Machines
from tests.harness.rpc import Client, Reply

GUEST: Final = "guest"
PASSWORD: Final = "a-password-4711"
WRITER: Final = "olga"
ADDRESS: Final = "127.0.0.7"
HIDDEN: Final = "b/hidden-4711"
ARCHIVE: Final = "archive-4711"
PLACES: Final = ("logs", "revisions", "used")
ENCODED: Final = re.compile(rb"[A-Za-z0-9+/]{4,}={0,2}")
"""JSON has keys and values in Base64."""


@dataclass(frozen=True, slots=True)
class Search:
    """A look at a place where secrets may have been left, by somebody who can read all of it."""

    place: str

    @property
    def what(self) -> str:
        return f"a search of /{self.place}"

    def ask(self, server: Any) -> bytes:
        return bytes(getattr(server, self.place)())

    def differs(self, theirs: Any, ours: Any) -> str:
        return ""

    def program(self) -> str:
        return repr(self)


class Confided:
    """Two members, the second of which joined by a token. The guest may read the key ``a``, which
    somebody else has written. The requests go to the second member."""

    def __init__(self, folder: Path, means: Means) -> None:
        self._machines = Machines(folder, means.program("kvorum"))
        self._first, self._second = (self._machines(name) for name in ("first", "second"))
        token = self._first.up("--no-tls")
        self._second.begin("--no-tls", "--join", token)
        self._second.line_with("is ready at")
        with Path(self._second.home.config).open("a") as settings:
            settings.write(f"backup-to: file://{folder}/{ARCHIVE}\n")
        self._second.stop()  # and again, as a supervisor would
        self._second.begin("--join", token)
        self._second.line_with("is ready at")
        self._used = parse_token(token)
        self.port = self.peer_port = int(self._second.address.rpartition(":")[2])
        self.client = Client(self._second.address).wait_connected()
        self._fill()
        root = self._first.home.access()
        assert root is not None
        self.tokens = {GUEST: self._login(GUEST)}
        self._nowhere = {
            "a join token": token,
            "the secret of a join token": token.rpartition(".")[2],
            "a password": PASSWORD,
            "the password of root": root.password,
        }
        self._not_for_guests = self._nowhere | {
            "who wrote a key": WRITER,
            "the address of who wrote a key": ADDRESS,
            "a key that the guest may not read": HIDDEN,
            "where the backups are": ARCHIVE,
        }

    def _fill(self) -> None:
        with self._first.client() as root:
            for name in (GUEST, WRITER):
                root.auth.add_role(name)
                root.auth.add_user(name, password=PASSWORD)
                root.auth.grant_role(name, name)
            root.auth.grant_permission(GUEST, "read", "a")
            root.auth.grant_permission(WRITER, "readwrite", prefix="")
        token = self._login(WRITER)
        for key in ("a", HIDDEN):
            self._post("kv/put", {"key": b64encode(key.encode()).decode()}, token)

    def _login(self, name: str, password: str = PASSWORD) -> str:
        said = self._post("auth/authenticate", {"name": name, "password": password})
        return str(said.get("token", ""))

    def _post(self, path: str, body: dict[str, str], token: str = "") -> Any:
        address = (ADDRESS, 0)
        connection = http.client.HTTPConnection("127.0.0.1", self.port, source_address=address)
        connection.request("POST", f"/v3/{path}", json.dumps(body), {"Authorization": token})
        said = json.load(connection.getresponse())
        connection.close()
        return said

    def put(self, case: Case) -> Wrong | None:
        """Look for secrets in what the guest is told, or in what was found at a place."""
        server: Any = self
        said = told(case.ask(server))
        secrets = self._nowhere if isinstance(case, Search) else self._not_for_guests
        for what, secret in secrets.items():
            before, found, after = said.partition(secret.encode())
            if found:
                around = before[-200:] + found + after[:200]
                return Wrong(f"{what} is told", asked(case), repr(around))
        return None

    def logs(self) -> bytes:
        """All that the members have logged."""
        files = (Path(one.home.folder).glob("*.log") for one in (self._first, self._second))
        return b"".join(file.read_bytes() for some in files for file in some)

    def revisions(self) -> bytes:
        """All values that keys ever had."""
        with self._first.client() as root:
            revisions = range(1, root.get("a").mod_revision + 1)
            found = [entry for old in revisions for entry in root.range(prefix="", revision=old)]
        return b"\n".join(entry.raw for entry in found)

    def used(self) -> bytes:
        """The join token, if it still opens anything after its use."""
        return (
            str(self._used).encode() if self._login(self._used.user, self._used.password) else b""
        )

    def usable(self) -> bool:
        return True

    def close(self) -> None:
        self.client.close()
        self._machines.close()


def told(answer: Any) -> bytes:
    """All that an answer says, also what is encoded in it."""
    said = (
        answer.body + answer.details.encode() if isinstance(answer, Reply) else str(answer).encode()
    )
    encoded = (text[: len(text) // 4 * 4] for text in ENCODED.findall(said))
    return b"\n".join((said, *map(b64decode, encoded)))
