"""Reads IPAM's leases and claims, to tell who holds an address of a Subnet, and why a service has none.

Start with `holders.py`. Both admission and the controllers use this package.
"""
