"""The lifecycle of the node daemon: preflight checks, start, respawn, drain and uninstall."""
