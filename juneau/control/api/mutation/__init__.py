"""Mutating admission adds settings to the Pods and Services of a Vpc, and a record to their Namespaces.

Start with `pod_subnet_and_dns.py` for Pods, and with `service_labels.py` for Services.
"""
