"""The networking methods of asyncio's event loop, on simulated hosts."""
