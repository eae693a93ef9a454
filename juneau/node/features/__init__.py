"""The features of the data path, one module each; `registry.py` lists them. See docs/extending.md."""

from juneau.deprecated import forward

forward(globals())
