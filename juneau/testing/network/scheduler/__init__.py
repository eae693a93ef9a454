"""The deterministic scheduler: an event loop in virtual time, its tasks, and threads."""
