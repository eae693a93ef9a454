"""Waiting, and measures of work, that do not depend on the speed or the load of the machine."""
