"""What DNS answers, and which addresses its answers open (docs/operate/built-in-services.md, egress.md)."""

from fnmatch import fnmatch

from tests.histories.model import services
from tests.histories.model.addresses import ENDPOINT_NAME, RECORD_NAME, UPSTREAM_NAMES
from tests.histories.model.config import Grade
from tests.histories.model.routes import static_route, written_routes


def asked_upstream_names(vpc):
    """Only `red` looks up the second server. That answer must open nothing for other Vpcs."""
    return [name for name in UPSTREAM_NAMES if vpc == "red" or name != "second.example.test"]


def service_name(service):
    namespace, name = service.split("/")
    return f"{name}.{namespace}.svc.cluster.local"


def granting_names(vpc, patterns, address):
    """Return the names that the Vpc looks up, that match a pattern, and that have this address upstream."""
    names = [name for name in asked_upstream_names(vpc) if UPSTREAM_NAMES[name] == address]
    return [name for name in names if any(fnmatch(name, pattern) for pattern in patterns)]


def patterns_at_port(allowed_domains, port):
    patterns = []
    for entry in allowed_domains:
        pattern, _, own_port = entry.partition(":")
        ports = [int(own_port)] if own_port else [80, 443]
        if port in ports:
            patterns.append(pattern)
    return patterns


def is_forwarded(config, pod, name):
    """Return whether DNS forwards a name: by the Vpc's allowlist, or else if the Subnet has egress to it."""
    allowed = config.spec("Vpc", pod.vpc).get("virtualServices", {}).get("dns", {}).get("allow")
    if allowed is not None:
        return Grade.MUST if any(fnmatch(name, pattern) for pattern in allowed) else Grade.NEVER

    # No drawn list of the HTTP proxy has a name.
    routes = written_routes(config, pod) or ()
    return max((_egress_by(config, pod, each, name) for each in routes), default=Grade.NEVER)


def _egress_by(config, pod, written, name):
    via = written["via"]["type"]
    if via == "natGateway":
        gateway = config.spec("NATGateway", written["via"][via])
        patterns = [entry.partition(":")[0] for entry in gateway.get("allowedDomains", ["*"])]
        if gateway.get("vpc") != pod.vpc or not any(fnmatch(name, pattern) for pattern in patterns):
            return Grade.NEVER
        own_addresses = None, *config.spec("Vpc", pod.vpc).get("egressAddresses", ())
        works = gateway.get("egressAddress") in own_addresses
    elif via == "router":
        works = static_route(config, pod.vpc, written, written["dst"]).via == via
    else:
        return Grade.NEVER
    return Grade.MUST if works else Grade.MAY  # the manual leaves open whether a broken route counts


def answers(config, pod, name):
    """Return each set of addresses that is a right answer for a Pod."""
    vpc = pod.vpc
    if name in UPSTREAM_NAMES and (grade := is_forwarded(config, pod, name)):
        return [{UPSTREAM_NAMES[name]}] if grade == Grade.MUST else [{UPSTREAM_NAMES[name]}, set()]

    for endpoint in config.of_vpc("VpcEndpoint", vpc):
        if name == ENDPOINT_NAME and endpoint.spec["dnsNames"]:
            service = services.service_of(config, endpoint)
            return _if_callable(config, vpc, service, endpoint.spec["address"], by_endpoint=True)

    for service in config.all("Service"):
        if name == service_name(service.name):
            return _if_callable(config, vpc, service, service.spec["clusterIP"], by_endpoint=False)

    for record in config.all("DNSRecord"):
        if name == RECORD_NAME and config.spec("DNSZone", record.spec["zone"]).get("vpc") == vpc:
            return [set(_record_addresses(config, vpc, record))]
    return [set()]


def _if_callable(config, vpc, service, address, *, by_endpoint):
    if services.may_call(config, vpc, service, by_endpoint=by_endpoint):
        return [{address}]
    is_of_provider = service and services.provider_spec(config, service.vpc)
    if is_of_provider and not services.snat_cidr(config, service.vpc):
        # The manual leaves open whether a Vpc is a provider while its natSourceSubnet is missing.
        return [{address}, set()]
    return [set()]


def _record_addresses(config, vpc, record):
    for source in record.spec["sources"]:
        if "ip" in source:
            yield source["ip"]
            continue
        wanted = source["podSelector"]
        for pod in config.of_vpc("Pod", vpc):
            has_labels = pod.labels == wanted["selector"]["matchLabels"]
            if has_labels and pod.namespace == wanted["namespace"] and pod.state == "ready":
                yield pod.address
