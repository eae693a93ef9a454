"""Address and number ranges: the values of a pool, and the Pod CIDRs of the cluster. Controllers allocate."""
