"""From a Pod's manifest to what a lab must create for it. Nothing here does I/O."""
