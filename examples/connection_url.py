"""Configure a client with a single URL, for example from a config file or environment variable."""

import os

from kvorum import Client

servers = os.environ.get("ETCDCTL_ENDPOINTS", "127.0.0.1:2379")

# etcd://USER:PASSWORD@HOST,HOST/PREFIX-OF-ALL-KEYS?timeout=SECONDS; use etcds:// for TLS
with Client(f"etcd://{servers}/shop/?timeout=2") as shop:
    shop.put("open", "yes")
    print(shop)  # never shows a password

with Client() as db:  # uses etcdctl's variables: ETCDCTL_ENDPOINTS, ETCDCTL_CACERT and so on
    print(db.get("shop/open", default="no").text)
