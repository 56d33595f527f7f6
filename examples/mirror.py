"""A local copy of some keys that is kept up to date."""

from kvorum import Client

# the mirror behaves like a dictionary, and reading from it does not contact the server
with Client() as db, db.namespace("flag/").mirror(on_change=print) as flags:
    revision = db.put("flag/dark", "on")
    flags.wait(revision)  # wait until the copy includes this write
    print(flags["dark"].text, flags.age)  # age: seconds since the last confirmed sync
