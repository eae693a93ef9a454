"""How the kit replaces parts of the standard library, and on which versions of Python."""
