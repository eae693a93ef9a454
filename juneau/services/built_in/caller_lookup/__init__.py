"""The built-in service that tells a backend which Pod has a caller address. Start with `service`."""
