"""DNS for every Subnet: cluster names are answered as the client's VPC may see them, others are forwarded."""

from juneau.deprecated import forward

forward(globals())
