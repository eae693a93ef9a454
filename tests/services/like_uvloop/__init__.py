"""Drawn programs, which must behave in a throttled VPC as they do on plain uvloop."""
