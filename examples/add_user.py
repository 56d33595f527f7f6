"""Users and roles: create a user for an application, with access only to keys that start with a
prefix.

    python add_user.py shop config/shop/

The first run also creates the root user and enables authentication. From then on, every
client must log in. Each password is printed only once, in the form that this client and etcdctl
read from the environment.
"""

import sys
from secrets import token_urlsafe

from kvorum import Client


def add_user(db: Client, name: str, role: str) -> None:
    password = token_urlsafe()
    db.auth.add_user(name, password=password)
    db.auth.grant_role(name, role)
    print(f"ETCDCTL_USER={name}:{password}", flush=True)


def main(name: str, prefix: str) -> None:
    with Client() as db:
        db.auth.add_role(name)
        db.auth.grant_permission(name, "readwrite", prefix=prefix)
        add_user(db, name, role=name)
        if "root" not in db.auth.users():
            db.auth.add_role("root")
            add_user(db, "root", role="root")
            db.auth.enable()


if len(sys.argv) != 3:
    sys.exit(__doc__)
main(sys.argv[1], sys.argv[2])
