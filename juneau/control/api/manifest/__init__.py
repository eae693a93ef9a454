"""Resources in manifests: source locations, exported objects, and normalized CIDRs."""
