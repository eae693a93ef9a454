"""How a process of services is configured, started and watched.

The node daemon does that for the built-in services, and `juneau worker` for a third-party package.
"""
