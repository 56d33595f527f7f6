"""A service that reports its state. Type a new state, or an empty line to stop."""

from kvorum import Client

with Client() as db, db.announce("service/web/1", "ready") as registration:
    while status := input():
        registration.update(status)  # a plain put() would leave the key behind on exit
