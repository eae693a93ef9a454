"""API discovery for clients: CRDs, names, printer columns, and `explain`."""
