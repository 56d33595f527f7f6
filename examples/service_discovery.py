"""Service discovery: run a server so that others can find it, or list all running servers.

    python service_discovery.py web 10.0.0.7:80 ./server --port 80
    python service_discovery.py web

The first command announces the address while the server runs. The second one prints all addresses
of the service, and prints them again after each change.
"""

import signal
import subprocess
import sys
import threading

from kvorum import Client


def run_announced_server(db: Client, service: str, address: str, command: list[str]) -> int:
    with db.announce(f"service/{service}/{address}", address), subprocess.Popen(command) as server:

        def on_sigterm(*_: object) -> None:
            server.terminate()

        # the address is removed once the server has exited
        signal.signal(signal.SIGTERM, on_sigterm)
        return server.wait()


def watch_addresses(db: Client, service: str) -> None:
    changed = threading.Event()
    prefix = f"service/{service}/"
    with db.mirror(prefix=prefix, on_change=lambda change: changed.set()) as servers:
        while True:
            changed.clear()
            print(*(entry.text for entry in servers.values()), flush=True)
            changed.wait()


with Client() as db:
    match sys.argv[1:]:
        case [service]:
            watch_addresses(db, service)
        case [service, address, *command] if command:
            sys.exit(run_announced_server(db, service, address, command))
        case _:
            sys.exit(__doc__)
