"""The tests and their helpers. Import a helper by its full name, such as `tests.lab.labcli`."""
