"""Builds the manual as a site, with Sphinx. docs/design/maintaining.md says how to add a page."""
