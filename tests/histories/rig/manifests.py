"""Turns the objects of the model into resources."""

from juneau.control.api import resources as res
from juneau.model import probe_ports
from tests.histories.model.addresses import API_SERVER, PORT, SERVICE_PORT

_PORTS = [{"name": "tcp", "protocol": "TCP"}, {"name": "udp", "protocol": "UDP"}]


def written(kind, name, spec):
    if kind == "Service":
        return _service(name, spec)
    if kind == "Vpc":
        spec = _vpc_spec(spec)
    return _resource(kind, name, {}, spec=spec) if spec else _resource(kind, name, {})


def pod(name, subnet, node, app, address, vpc_id):
    annotations = {"subnet": subnet, "address": address}
    if vpc_id:  # as the webhook of a cluster does for a Pod with a probe
        annotations[probe_ports.ANNOTATION] = probe_ports.write({probe_port(vpc_id): PORT})
    metadata = {"labels": {"app": app}, "annotations": _annotations(annotations)}
    return _resource("Pod", name, metadata, spec={"nodeName": node})


def probe_port(vpc_id):
    return probe_ports.ports_of(vpc_id)[0]


def pod_status(pod):
    ready = {"type": "Ready", "status": str(pod.state != "unready")}
    return res.PodStatus.model_validate({"phase": "Running", "podIP": pod.address, "conditions": [ready]})


def endpoint_slice(service, pods, uids):
    """Return what Kubernetes' controller writes for a stored Service. `uids` are by life."""
    labels = service.metadata.labels | {
        res.SERVICE_NAME_LABEL: service.name,
        "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
    }
    resource = _resource(
        "EndpointSlice",
        f"{service.namespace}/{service.name}",
        {"labels": labels},
        addressType="IPv4",
        endpoints=[_endpoint(each, uids[each.life]) for each in pods],
        ports=[port | {"port": PORT} for port in _PORTS],
    )
    return resource.with_metadata(owner_references=(service.owner_reference(),))


def api_server_slice():
    return _resource(
        "EndpointSlice",
        "default/kubernetes",
        {"labels": {res.SERVICE_NAME_LABEL: "kubernetes"}},
        addressType="IPv4",
        endpoints=[{"addresses": [API_SERVER]}],
        ports=[{"port": PORT}],
    )


def _endpoint(pod, uid):
    namespace, name = pod.name.split("/")
    return {
        "addresses": [pod.address],
        "nodeName": pod.node,
        "targetRef": {"kind": "Pod", "namespace": namespace, "name": name, "uid": uid},
        "conditions": {
            "ready": pod.state == "ready",
            "serving": pod.state != "unready",
            "terminating": pod.state == "terminating",
        },
    }


def _vpc_spec(short):
    """The cluster has strict tenancy. Unless a Vpc has `byLabel`, its default selector admits everybody."""
    spec = {"allowedNamespaces": {}} | short
    if spec.pop("byLabel", False):
        del spec["allowedNamespaces"]
    return spec


def namespace(name, subnet):
    return _resource("Namespace", name, {"labels": _annotations({"subnet": subnet})})


def _service(name, short):
    annotations = {"vpc": short["vpc"]}
    if short.get("shared"):
        annotations["shared-service"] = "true"
        if short.get("consumers"):
            annotations["shared-service-allowed-consumer-vpcs"] = ",".join(short["consumers"])
    if short.get("callerAddresses"):
        annotations["caller-addresses"] = "true"

    spec = {
        "clusterIP": short["clusterIP"],
        "selector": {"app": short["app"]},
        "ports": [port | {"port": SERVICE_PORT, "targetPort": PORT} for port in _PORTS],
        "internalTrafficPolicy": "Local" if short.get("internalLocal") else "Cluster",
        "sessionAffinity": "ClientIP" if short.get("affinity") else "None",
    }
    if short.get("nodePort"):
        spec["type"] = "NodePort"
        spec["externalTrafficPolicy"] = "Local" if short.get("externalLocal") else "Cluster"
        for port in spec["ports"]:
            port["nodePort"] = short["nodePort"]
    return _resource("Service", name, {"annotations": _annotations(annotations)}, spec=spec)


def _annotations(values):
    return {res.ANNOTATION + key: value for key, value in values.items() if value}


def _resource(kind, full_name, metadata, **body):
    namespace, _, name = full_name.rpartition("/")
    names = {"name": name, "namespace": namespace} if namespace else {"name": name}
    return res.BY_KIND[kind].model_validate({"metadata": metadata | names, **body})
