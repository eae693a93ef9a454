"""The objects in memory with their indexes, and what follows from the references between them."""
