"""Keys and values: write, read, count and delete."""

from kvorum import Client

with Client() as db:  # reads ETCDCTL_ENDPOINTS, unless you pass an address like "127.0.0.1:2379"
    db.put("config/theme", "dark")
    db.put("session/ada", b"...", ttl=30)  # deleted after 30 seconds, or slightly later
    if entry := db.get("config/theme"):
        print(entry.text, entry.mod_revision)
    print(db.get("config/font", default="serif").text)  # with a default, this is never None

    for entry in db.range(prefix="config/"):  # works for any number of keys
        print(entry.key, entry.text)
    # count() returns how many keys match, and delete() returns how many it deleted
    print(db.count(prefix="config/"), db.delete(prefix="session/"))
    db.put_many((f"user/{n}", "new") for n in range(10_000))

    config = db.namespace("config/")  # shares the connection, and adds the prefix to every key
    config.put("theme", "light")
