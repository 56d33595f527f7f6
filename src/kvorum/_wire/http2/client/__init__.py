"""The client side of gRPC. ``connection`` implements the protocol without I/O, and ``calls`` and
``channel`` connect it to an asyncio event loop."""
