"""Replacements, warnings and errors for libraries that open sockets in C, and so bypass the simulation.

Start reading at `real_socket_detector`. `library_shims` handles the libraries that are known by name, and
`bypass_guard` the Python code that gets past the shims.
"""
