"""Builds the manual as a site, with Sphinx. CONTRIBUTING.md says how to add a page."""
