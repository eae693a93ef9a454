"""The in-memory object graph: indexes, references, deletion protection, topology and tenants."""
