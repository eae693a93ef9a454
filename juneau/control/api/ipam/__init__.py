"""IPAM data: the addresses or ids of a pool, and the cluster's Pod CIDRs. Controllers allocate from them."""
