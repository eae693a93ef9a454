"""The kernel's side of a simulated socket: Linux's system calls on juneau's stack."""
