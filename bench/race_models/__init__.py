"""Models of at most 60 lines with which `bench.fuzz` finds public races of timeouts and cancellation.

Each has a module of its own, because it runs with old releases of its library.
"""
