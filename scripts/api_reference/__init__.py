"""The part of `scripts.reference` that describes the Python API in Markdown.

`definitions` finds names in the source, `signatures` formats their parameters, and `pages` writes the text.

Nothing here imports juneau or uses a library. What introspection reports depends on the version of Python, on
the libraries, and on whether the stack is compiled, but the committed pages must be the same everywhere.
"""
