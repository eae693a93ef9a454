"""What the manual promises for one configuration. It imports nothing of juneau, and reads no status."""
