"""Object storage: the client of an API server, the informer, and an in-memory store with its server.

All stores implement `interface.Store`. `embedded` keeps objects in memory, for the lab and for tests.
"""

from juneau.deprecated import forward

forward(globals())
