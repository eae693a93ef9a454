"""Programs that several tests run in a Pod or as a service."""
