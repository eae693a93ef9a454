"""What the node daemon and a worker say to each other. Start reading at `messages`."""
