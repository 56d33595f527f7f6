"""TLS: which certificates are presented and required, and how new connections complete their
handshake."""
