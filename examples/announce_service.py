"""Announce a service, so that others can find it while it is running."""

from kvorum import Client


def serve() -> None:
    input("Serving. Press Enter to stop.\n")


# The key exists while this block runs. If it expires during an outage, the client re-creates it.
with Client() as db, db.announce("service/web/1", "10.0.0.7:80"):
    serve()
