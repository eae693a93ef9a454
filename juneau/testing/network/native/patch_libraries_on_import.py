"""The name by which the fuzzer imports `juneau.base.import_patches`."""

from juneau.base.import_patches import ImportPatches, Patch, Patcher

__all__ = ["ImportPatches", "Patch", "Patcher"]
