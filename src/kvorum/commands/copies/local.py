"""This copy: its directory, its state, and its connections to the others."""

from __future__ import annotations

import fcntl
import json
import os
import secrets
import shutil
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

from kvorum.client import Client
from kvorum.client.data import Member
from kvorum.client.errors import Error
from kvorum.commands.copies import addresses, secret
from kvorum.commands.copies.agreement import CopyStage, CopyState, Greeting, Greetings
from kvorum.commands.copies.greeting import Greeter, state_from_json, state_to_json
from kvorum.commands.copies.program import Programs
from kvorum.commands.copies.seats import Request
from kvorum.commands.up import decide
from kvorum.commands.up.certificates import certify, config_of
from kvorum.commands.up.errors import Trouble
from kvorum.commands.up.founding import MACHINES_USER
from kvorum.commands.up.home import ClusterAccess, Home, read, write
from kvorum.embed.orders import SOCKET, STARTING, STOP_SECONDS, JoinOrders, connect_to_member
from kvorum.member.wal.names import exists

HURRY: Final = 0.2
"""The interval between two rounds while something is about to change, in seconds."""
ROUND: Final = 1.0
"""The interval between two rounds at other times, in seconds."""
_CALL_SECONDS: Final = 2.0
_STATE: Final = "copy.json"
_KNOWN: Final = "members.txt"
_HEAD: Final = "# kvorum.embed.join writes this file at every start. Do not edit it.\n"
_REPLACEABLE: Final = (_STATE, _KNOWN, SOCKET, "kvorum.log", "kvorum.yaml", "kvorumctl.env", "tls")
"""Files without data, which a process may write again just after its directory was deleted."""


class ClusterLost(Trouble):
    """Raised when this copy can never reach its cluster again."""


class AlreadyRunning(Exception):
    """Raised when another process runs the member of this directory, and accepts programs."""


class DirectClient(Client[bytes]):
    """A client that uses only the given addresses, so that its responses come from them."""

    def __init__(self, access: ClusterAccess, to: list[str]) -> None:
        self.to = to
        user, password, cacert = access.user, access.password, access.cacert
        super().__init__(to, user=user, password=password, cacert=cacert, timeout=_CALL_SECONDS)
        session = self._view.session
        session.settings = session.settings._replace(discovers=False)


class LocalCopy:
    """Locks the directory, and starts to answer greetings. Raises Trouble, OSError."""

    def __init__(self, programs: Programs) -> None:
        self.programs = programs
        orders = programs.orders
        self.home = home = Home(orders.data_dir)
        _address_list(orders)
        self._locked = _lock(home.folder, programs)
        self.state = self._first_state()
        self.address = addresses.parse(orders.address) if orders.address else ""
        programs.listen(self._check_orders)
        password = secret.install(home, orders.secret, is_bound=bool(self.state.cluster))
        self.address = self._find_address()
        self.access = ClusterAccess(
            str(addresses.url_of(self.address)), MACHINES_USER, password, home.authority
        )
        others = (home.access() or self.access).members
        write(home.access_file, self.access._replace(members=others).text())
        self.view: tuple[str, ...] = ()
        self.serves = self.is_ready = False
        self._client: DirectClient | None = None
        self._known_file = os.path.join(home.folder, _KNOWN)
        self.known = read(self._known_file).split() if self.state.cluster else []
        """The addresses of the members, when this copy last saw them. They are saved because none
        of them may be in the list after a deployment."""
        self.greeter = Greeter(home, self.greeting)
        threading.Thread(target=self._watch_folder, name="folder", daemon=True).start()

    @property
    def orders(self) -> JoinOrders:
        return self.programs.orders

    @property
    def _list(self) -> addresses.AddressList:
        return _address_list(self.orders)

    def _check_orders(self, orders: JoinOrders) -> None:
        """Raise Trouble unless another program with these arguments can share this member."""
        listed, folder = _address_list(orders), self.home.folder
        address = addresses.parse(orders.address) if orders.address else listed.own()
        if not secrets.compare_digest(orders.secret, self.orders.secret):
            raise Trouble(f"another process is using {folder} with a different secret")
        if address and self.address and address != self.address:
            raise Trouble(
                f"another copy is using {folder} for {self.address}: each copy needs its own"
                " data_dir"
            )

    def _first_state(self) -> CopyState:
        home, orders = self.home, self.orders
        state = _load(home)
        was_member = state.stage is CopyStage.MEMBER if state else bool(orders.cluster)
        has_lost_data = was_member and not (state and self.has_log())
        if has_lost_data and orders.members == 1 and self._is_alone():
            raise ClusterLost(
                f"the data of the cluster's only member is missing from {home.folder}: put it back,"
                " or delete that directory to create an empty cluster. Then restart the program"
            )
        if state is None:
            if orders.cluster:
                self.set_data_aside()
            else:
                _check_empty(home)
            host = decide.choose_name("", socket.gethostname(), ())
            state = CopyState(f"{host}-{secrets.token_hex(4)}")
            _save(home, state)
        return state

    def _is_alone(self) -> bool:
        """Whether the list has no other copy, which could have taken over this one's seat."""
        return self._list.current() == (self._find_address(),)

    def has_log(self) -> bool:
        return exists(Path(self.home.data, "member", "wal"))

    def set_data_aside(self) -> None:
        """Move the data of a former member out of the way. The most recent one is kept."""
        data = self.home.data
        if os.path.exists(data):
            shutil.rmtree(f"{data}.removed", ignore_errors=True)
            os.rename(data, f"{data}.removed")

    def is_deleted(self) -> bool:
        """Whether the directory that this process has locked, or the state in it, is gone."""
        try:
            os.stat(os.path.join(self.home.folder, _STATE))
            return not os.path.samestat(os.stat(self.home.folder), os.fstat(self._locked))
        except OSError as error:
            return isinstance(error, FileNotFoundError)

    def report_deletion(self) -> None:
        self.programs.report(
            "failed", f"{self.home.folder} was deleted while this copy was running"
        )

    def _watch_folder(self) -> NoReturn:
        """Exit if the directory is deleted, at any stage. The next process starts over."""
        while not self.is_deleted():
            time.sleep(ROUND)
        time.sleep(2 * ROUND)  # a member notices it, too, and hands over its leadership first
        self.report_deletion()
        os._exit(1)

    def _find_address(self) -> str:
        if self.orders.address:
            return addresses.parse(self.orders.address)
        while not (address := self._list.own()):
            self.programs.waits(f"cannot resolve or reach {', '.join(self.orders.copies)}")
            time.sleep(ROUND)
        return address

    def greeting(self) -> Greeting:
        return Greeting(
            self.address,
            self.state,
            self.view,
            self.orders.members,
            may_found=self.orders.create and not self.orders.cluster,
            serves=self.serves,
            leaves=self.programs.leaves,
        )

    def become(self, state: CopyState) -> None:
        """Change the state. Others see it only after it is on disk."""
        if state != self.state:
            _save(self.home, state)
            self.state = state

    def enter(self, stage: CopyStage) -> None:
        self.become(self.state._replace(stage=stage, charter=None))

    def look_around(self) -> Greetings:
        """Resolve the list again, and greet all copies that this one knows of."""
        self.view = self._list.current()
        promised = dict(self.state.charter.copies) if self.state.charter else {}
        return self.greeter.greet({*self.view, *self.known, *promised})

    def check_size(self) -> None:
        """Raise Trouble if DNS shows enough empty copies to create two clusters."""
        most = 2 * self.orders.members - 1
        if self._list.is_dns and self.orders.create and len(self.view) > most:
            raise Trouble(
                f"{self.orders.copies[0]} has {len(self.view)} addresses, so incomplete DNS"
                f" responses could create two clusters: start at most {most} copies until the"
                " cluster exists, or list the addresses"
            )

    def serving(self, others: Greetings) -> list[str]:
        """Return the addresses of the copies whose members serve this copy's cluster."""
        return [
            address
            for address, one in others.items()
            if isinstance(one, Greeting) and one.serves and one.state.cluster == self.state.cluster
        ]

    def requests(self, members: list[Member], others: Greetings) -> list[Request]:
        """Return the settings of this copy, and of the other members and spares that responded."""
        known = {addresses.address_of(member.peer_urls[0]) for member in members}
        return [
            Request(one.address, one.members, one.view, one.leaves)
            for one in {**others, self.address: self.greeting()}.values()
            if isinstance(one, Greeting) and one.state.cluster == self.state.cluster
            if one.address in known or one.state.stage is CopyStage.SPARE
        ]

    def report_ready(self, size: int) -> None:
        """Let the programs continue, in a cluster of this size."""
        wanted = self.orders.members
        self.programs.waits("")
        if size < wanted and not self.is_ready:
            text = f"members={wanted}, but the cluster keeps {size} until enough copies are running"
            self.programs.report("warning", text)
        self.is_ready = True
        self.programs.report("ready", True)

    def client(self, to: list[str]) -> DirectClient:
        """Return a client for these addresses, which is valid until the next call. It is reused if
        possible, because each login is a write to the cluster."""
        if self._client is None or self._client.to != to:
            if self._client is not None:
                self._client.close()
            self._client = DirectClient(self.access, to)
        return self._client

    def members_from(self, to: list[str]) -> list[Member]:
        """Ask these copies for the current members; empty if no majority confirms them."""
        if not to:
            return []
        try:
            members = self.client(to).cluster.members()
        except Error:
            return []
        known = [addresses.address_of(member.peer_urls[0]) for member in members]
        if known != self.known:
            self.known = known
            with suppress(OSError):  # a full disk must not keep the copy from working
                write(self._known_file, "".join(f"{address}\n" for address in known))
        return members

    def announce(self, members: list[Member]) -> None:
        """Tell the program and ``kvorumctl`` where the voters are, starting with this copy's."""
        voters = [url for member in members if not member.learner for url in member.client_urls]
        own = self.access.endpoints
        voters.sort(key=lambda url: url != own)
        access = self.access
        self.home.update_access(endpoints=own if own in voters else ",".join(voters))
        self.programs.report("access", [voters, access.user, access.password, access.cacert])

    def configure(self, cluster: dict[str, Any]) -> dict[str, Any]:
        """Write the member's settings and certificate, and return the settings."""
        home, at = self.home, addresses.place_of(self.address)
        disk = shutil.disk_usage(home.folder).total
        settings = decide.settings(home, self.state.name, at, disk=disk) | cluster
        write(home.config, decide.render(settings, head=_HEAD))
        certify(home, config_of(home.config))
        return settings


def _address_list(orders: JoinOrders) -> addresses.AddressList:
    return addresses.AddressList(orders.copies, orders.members)


def _lock(folder: str, programs: Programs) -> int:
    """Lock a directory until this process exits, and return its descriptor. The previous process
    may still be stopping. Raises AlreadyRunning if the program can share another one."""
    taken = f"another copy is using {folder}: each copy needs its own data_dir"
    os.makedirs(folder, mode=0o700, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY)
    deadline = time.monotonic() + programs.orders.handover + STOP_SECONDS + ROUND
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if (running := connect_to_member(folder)) is not None:
                running.close()
                raise AlreadyRunning from None
            if time.monotonic() > deadline:
                raise Trouble(taken) from None
            programs.waits(taken)
        else:
            programs.report("reason", STARTING)
            return descriptor
        time.sleep(HURRY / 4)


def _load(home: Home) -> CopyState | None:
    path = os.path.join(home.folder, _STATE)
    if os.path.exists(path):
        try:
            return state_from_json(json.loads(read(path)))
        except (KeyError, TypeError, ValueError):
            raise Trouble(
                f"{path} is damaged: if a majority of the members is running, delete"
                f" {home.folder}, and this copy joins again"
            ) from None
    return None


def _check_empty(home: Home) -> None:
    """Raise Trouble if a directory without a state has other files, such as a member's data."""
    names = {name.removesuffix(".part") for name in os.listdir(home.folder)}
    if found := names - {"lost+found", *_REPLACEABLE}:
        raise Trouble(
            f"{home.folder} contains {min(found)}, but not {_STATE}: data_dir must be empty at the"
            " first start"
        )


def _save(home: Home, state: CopyState) -> None:
    write(os.path.join(home.folder, _STATE), json.dumps(state_to_json(state)))
