"""Transactions: change several keys together, or only under certain conditions."""

from kvorum import Client, Get, Key, Put, Transaction


def transfer(tx: Transaction, source: str, target: str, amount: int) -> None:
    for account, change in (source, -amount), (target, amount):
        tx.put(account, str(int(tx.get(account, default="0").text) + change))


with Client() as db:
    db.put("user/ada", "active")

    seat = Key("seat/12")
    booked = db.commit(
        Put(seat, "ada"),
        when=[seat.missing, Key("user/ada").value == "active"],
        otherwise=Get(seat),
    )
    if not booked:
        print("taken by", [entry.text for entry in booked.found.values()])

    hits = db.get("hits", default="0")
    db.commit(Put("hits", str(int(hits.text) + 1)), when=hits)  # only if nobody has changed it

    # transfer() is retried if another client changes either account in the meantime.
    db.transact(transfer, "account/ada", "account/bob", 10)
