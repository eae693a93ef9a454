"""What describes the kinds to clients: CRDs, names, printer columns, and `explain`."""
