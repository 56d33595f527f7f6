"""TLS: which certificates are presented and required, and how new connections complete their
handshake.

All TLS connections pass through an `acceptor`, so that all listeners have the same protection. If
http and https share a port, the first byte shows which one the client uses. Certificates, keys, CAs
and revocation lists are checked for changes every second, and loaded once they are the same in two
consecutive checks.

OpenSSL verifies certificates, with flags that make it accept the same ones as Go (`ssl_contexts`).
Only `same_subject_certs` needs extra code. That code cannot wait until after the handshake, because
Python's ``ssl`` cannot request a client's certificate without having OpenSSL verify it.
"""
