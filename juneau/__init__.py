"""Userspace network stack and VPC service plane."""

from juneau.deprecated import forward

# The package's metadata, the image and the metrics read it here. `scripts/manifests` copies it into deploy/.
__version__ = "0.6.0"

forward(globals())
