"""The command's network: the stack at the far end of its link, and all that lies behind it."""
