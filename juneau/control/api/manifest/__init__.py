"""Resources as people write them: source locations, exported objects, and normalized CIDRs."""
