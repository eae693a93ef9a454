"""The command's side: what it sees and may change, its processes, and its terminal."""
