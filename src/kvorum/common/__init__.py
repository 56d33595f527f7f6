"""Code shared by clients, members and tools: protocols, settings and small utilities."""
