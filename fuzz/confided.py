"""A `kvorum up` cluster that holds secrets, with a guest user who must not be able to see them."""

from __future__ import annotations

import http.client
import json
import re
from base64 import b64decode, b64encode
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from fuzz.case import FuzzCase, Violation, get_request_path
from fuzz.world import FixtureConfig
from kvorum.commands.up.tokens import parse_join_token
from tests.harness.machines import SimulatedHostFactory
from tests.harness.rpc import GrpcClient, RpcResult

GUEST_USER: Final = "guest"
PASSWORD: Final = "a-password-4711"
WRITER_USER: Final = "olga"
WRITER_ADDRESS: Final = "127.0.0.7"
HIDDEN_KEY: Final = "b/hidden-4711"
ARCHIVE_NAME: Final = "archive-4711"
SEARCH_LOCATIONS: Final = ("logs", "revisions", "reusable_token")
BASE64_PATTERN: Final = re.compile(rb"[A-Za-z0-9+/]{4,}={0,2}")
"""Matches the Base64-encoded keys and values in JSON responses."""


@dataclass(frozen=True, slots=True)
class SecretSearchCase:
    """Searches a location where secrets might be left behind, with full read access."""

    location: str

    @property
    def description(self) -> str:
        return f"a search of /{self.location}"

    def run(self, server: Any) -> bytes:
        return bytes(getattr(server, "read_" + self.location)())

    def describe_mismatch(self, expected: Any, actual: Any) -> str:
        return ""

    def format_reproducer(self) -> str:
        return repr(self)


class SecretLeakFixture:
    """Two members, the second of which joined with a token and receives the requests.

    The guest may read the key ``a``, which another user wrote.
    """

    def __init__(self, directory: Path, config: FixtureConfig) -> None:
        self._machines = SimulatedHostFactory(directory, config.build_command("kvorum"))
        self._first, self._second = (self._machines(name) for name in ("first", "second"))
        token = self._first.up("--no-tls")
        self._second.spawn_kvorum_up("--no-tls", "--join", token)
        self._second.wait_for_line("is ready at")
        with Path(self._second.member_dir.config_file).open("a") as settings:
            settings.write(f"backup-to: file://{directory}/{ARCHIVE_NAME}\n")
        self._second.stop()  # restart with the same token, as a supervisor would
        self._second.spawn_kvorum_up("--join", token)
        self._second.wait_for_line("is ready at")
        self._used_token = parse_join_token(token)
        self.port = self.peer_port = int(self._second.address.rpartition(":")[2])
        self.client = GrpcClient(self._second.address).wait_connected()
        self._create_users_and_keys()
        root = self._first.member_dir.load_access()
        assert root is not None
        self.tokens = {GUEST_USER: self._login(GUEST_USER)}
        self._always_secret = {
            "a join token": token,
            "the secret of a join token": token.rpartition(".")[2],
            "a password": PASSWORD,
            "the root password": root.password,
        }
        self._secret_from_guests = self._always_secret | {
            "the name of a key's writer": WRITER_USER,
            "the address of a key's writer": WRITER_ADDRESS,
            "a key that the guest may not read": HIDDEN_KEY,
            "the backup location": ARCHIVE_NAME,
        }

    def _create_users_and_keys(self) -> None:
        with self._first.make_client() as root:
            for name in (GUEST_USER, WRITER_USER):
                root.auth.add_role(name)
                root.auth.add_user(name, password=PASSWORD)
                root.auth.grant_role(name, name)
            root.auth.grant_permission(GUEST_USER, "read", "a")
            root.auth.grant_permission(WRITER_USER, "readwrite", prefix="")
        token = self._login(WRITER_USER)
        for key in ("a", HIDDEN_KEY):
            self._post_json("kv/put", {"key": b64encode(key.encode()).decode()}, token)

    def _login(self, name: str, password: str = PASSWORD) -> str:
        response = self._post_json("auth/authenticate", {"name": name, "password": password})
        return str(response.get("token", ""))

    def _post_json(self, path: str, body: dict[str, str], token: str = "") -> Any:
        address = (WRITER_ADDRESS, 0)
        connection = http.client.HTTPConnection("127.0.0.1", self.port, source_address=address)
        connection.request("POST", f"/v3/{path}", json.dumps(body), {"Authorization": token})
        response = json.load(connection.getresponse())
        connection.close()
        return response

    def run_case(self, case: FuzzCase) -> Violation | None:
        """Check for secrets in the response to the guest, or in the searched location."""
        server: Any = self
        content = extract_searchable_bytes(case.run(server))
        secrets = (
            self._always_secret if isinstance(case, SecretSearchCase) else self._secret_from_guests
        )
        for label, secret in secrets.items():
            before, match, after = content.partition(secret.encode())
            if match:
                context = before[-200:] + match + after[:200]
                return Violation(f"{label} is leaked", get_request_path(case), repr(context))
        return None

    def read_logs(self) -> bytes:
        """Return the contents of both members' logs."""
        files = (
            Path(machine.member_dir.path).glob("*.log") for machine in (self._first, self._second)
        )
        return b"".join(file.read_bytes() for paths in files for file in paths)

    def read_revisions(self) -> bytes:
        """Return the values of all keys at every revision."""
        with self._first.make_client() as root:
            revisions = range(1, root.get("a").mod_revision + 1)
            entries = [
                entry
                for revision in revisions
                for entry in root.range(prefix="", revision=revision)
            ]
        return b"\n".join(entry.raw for entry in entries)

    def read_reusable_token(self) -> bytes:
        """Return the used join token if it can still authenticate, or else empty bytes."""
        return (
            str(self._used_token).encode()
            if self._login(self._used_token.user, self._used_token.password)
            else b""
        )

    def is_usable(self) -> bool:
        return True

    def close(self) -> None:
        self.client.close()
        self._machines.close()


def extract_searchable_bytes(response: Any) -> bytes:
    """Return a response's content, followed by its decoded Base64 strings."""
    content = (
        response.body + response.details.encode()
        if isinstance(response, RpcResult)
        else str(response).encode()
    )
    encoded = (text[: len(text) // 4 * 4] for text in BASE64_PATTERN.findall(content))
    return b"\n".join((content, *map(b64decode, encoded)))
