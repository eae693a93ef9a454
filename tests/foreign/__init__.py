"""Other projects' tests and libraries on juneau.

A library's suite may have a package `tests` of its own. So it loads our plugins as `foreign.NAME`, and they
import their neighbours relatively.
"""
