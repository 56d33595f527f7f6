"""Connections to clients and members: their addresses (`urls`, `lookup`), how they are opened
(`dialer`), how dead ones are detected (`keepalive`), and how both sides authenticate with TLS
(`tls_credentials`, `tls`)."""
