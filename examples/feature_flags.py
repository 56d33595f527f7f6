"""Feature flags for programs in any language. A key's value controls who sees a feature.

    python feature_flags.py 8080
    etcdctl put flag/dark-mode 20%          (or: on, or: ada bob)
    curl 'localhost:8080/dark-mode?user=ada'

Responses come from memory, even if etcd cannot be reached. If you go from 20% to 50%, everyone who
already sees the feature keeps it.
"""

import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qs, urlsplit
from zlib import crc32

from kvorum import Client


def is_flag_enabled(rule: str, flag: str, user: str) -> bool:
    percent = rule.removesuffix("%")
    if percent != rule and percent.isdigit():
        return crc32(f"{flag} {user}".encode()) % 100 < int(percent)
    return rule == "on" or user in rule.split()


if len(sys.argv) != 2:
    sys.exit(__doc__)
with Client() as db, db.namespace("flag/").mirror() as flags:

    class FlagRequestHandler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            flag = url.path.strip("/")
            user = parse_qs(url.query).get("user", [""])[0]
            entry = flags.get(flag)
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"on" if entry and is_flag_enabled(entry.text, flag, user) else b"off")

    HTTPServer(("127.0.0.1", int(sys.argv[1])), FlagRequestHandler).serve_forever()
