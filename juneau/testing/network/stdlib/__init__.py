"""The simulated versions of `socket`, `ssl`, `select`, `os`, `time` and `threading`."""
