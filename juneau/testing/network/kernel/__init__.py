"""Its modules are in `juneau.sockets.kernel`."""
