"""Libraries that open sockets in C, which bypass the simulation: replacements, warnings and errors."""
