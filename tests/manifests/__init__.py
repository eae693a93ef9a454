"""Kubernetes objects for tests: as text, as charts render them, at their size limits, and as stored."""
