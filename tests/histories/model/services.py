"""Who may call a Service, and which backends it has (docs/operate/networks.md, endpoints.md)."""

from tests.histories.model.config import DEFAULT, Grade

REVOKED = "Revoked"


def provider_spec(config, vpc):
    return config.spec("Vpc", vpc).get("service", {}).get("provider", {})


def snat_cidr(config, vpc):
    """Return the CIDR of a provider's `natSourceSubnet`, or None if the Vpc has no such Subnet."""
    subnet = config.get("Subnet", provider_spec(config, vpc).get("natSourceSubnet"))
    return subnet.spec["cidr"] if subnet and subnet.vpc == vpc else None


def decision(config, namespace):
    """Return what a namespace's label decides: the life of a Vpc, REVOKED, or None if it has no label.

    A label that names a missing Subnet changes nothing (docs/reference/tenancy.md).
    """
    spec = config.spec("Namespace", namespace)
    if not spec:
        return None
    if subnet := config.get("Subnet", spec["subnet"]):
        return subnet.vpc_lives[subnet.vpc]
    return REVOKED if spec["subnet"].lower() == "revoked" else spec["earlier"]


def allows_namespace(config, vpc, namespace):
    """Histories write only selectors that exclude names. A Vpc with `byLabel` has no selector."""
    decided = decision(config, namespace)
    if decided == REVOKED:
        return False
    if config.spec("Vpc", vpc).get("byLabel"):
        return decided == config.get("Vpc", vpc).life
    terms = config.spec("Vpc", vpc).get("allowedNamespaces", {}).get("matchExpressions", ())
    return all(namespace not in term["values"] for term in terms)


def is_connected(config, place):
    """Return whether a place has a network. A revoked Pod has none (docs/operate/tenants.md)."""
    pod = config.get("Pod", place)
    if pod is None or allows_namespace(config, pod.vpc, pod.namespace):
        return Grade.MUST
    return Grade.NEVER


def is_served(config, service):
    if service is None:
        return False
    if service.vpc == DEFAULT:
        return True
    has_routing = "service" in config.spec("Vpc", service.vpc)
    return has_routing and allows_namespace(config, service.vpc, service.namespace)


def may_call(config, vpc, service, *, by_endpoint):
    if not is_served(config, service):
        return False
    if service.vpc == vpc:
        return True
    if service.vpc != DEFAULT and not snat_cidr(config, service.vpc):
        return False
    if by_endpoint:  # the endpoint itself is the permission
        return True

    is_consumer = config.spec("Vpc", vpc).get("service", {}).get("consume")
    consumers = service.spec.get("consumers")
    return bool(is_consumer and service.spec.get("shared") and (not consumers or vpc in consumers))


def service_with(config, field, value):
    return next((each for each in config.all("Service") if each.spec.get(field) == value), None)


def service_of(config, endpoint):
    return config.get("Service", "{namespace}/{name}".format(**endpoint.spec["service"]))


def selected_pods(config, service):
    """Return the Pods in the Service's EndpointSlice. Kubernetes lists those of other Vpcs too."""
    wanted = service.namespace, service.spec["app"]
    return [pod for pod in config.all("Pod") if (pod.namespace, pod.listed_app or pod.app) == wanted]


def backends(config, service, protocol, *, is_open, only_on=None):
    """Return the Pods that a new flow may get, or that an open one may keep (decision 0034)."""
    pods = [pod for pod in selected_pods(config, service) if pod.vpc == service.vpc]
    if is_open:
        return [pod for pod in pods if protocol == "tcp" or pod.state != "unready"]

    if only_on:
        pods = [pod for pod in pods if pod.node == only_on]
    ready = [pod for pod in pods if pod.state == "ready"]
    return ready or [pod for pod in pods if pod.state == "terminating"]
