"""Code shared by clients, members and tools: logging, metrics and small utilities."""
