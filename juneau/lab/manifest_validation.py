"""Validates manifests before a lab creates anything for them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Address

from juneau.control.api import admission
from juneau.control.api import resources as res
from juneau.control.api.cluster_settings import POD_CIDR, Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.graph.references import referenced_keys
from juneau.control.api.manifest import exported_object_cleanup
from juneau.control.api.manifest.manifest_errors import Manifest, ManifestError, Problem
from juneau.control.api.manifest.manifest_order import in_creation_order
from juneau.control.api.mutation.pod_subnet_and_dns import mutate_pod
from juneau.control.api.resources.core import NODE_PROOF, NODE_READY
from juneau.control.api.resources.lab_emulated_kinds import Workload
from juneau.control.controllers.bootstrap import initial_objects
from juneau.lab.kube import built_in_kind_validation
from juneau.lab.kube.pod_service_emulation import LabAdmission, api_service
from juneau.lab.kube.workload_controllers import numbers, pod_of
from juneau.lab.pods.env_and_files import InvalidReference, MissingReference, PodConfiguration
from juneau.lab.pods.supported_pod_fields import LabPodSpec
from juneau.lab.settings import NODE_ADDRESS
from juneau.model.cluster import DEFAULT_SUBNET
from juneau.services.framework import VirtualService
from juneau.worker.members import claim_of


def installation(
    services: Sequence[VirtualService],
    manifests: Sequence[Manifest],
    link_local: Mapping[str, IPv4Address] | None = None,
) -> Installation:
    """Return the cluster-wide settings of a lab: the addresses that its services claim, and its Pod CIDR.

    If the manifests have a Subnet `default`, its CIDR is the Pod CIDR. `link_local` gives services, by name,
    an additional link-local address.
    """
    subnets = (m.resource for m in manifests if isinstance(m.resource, res.Subnet))
    cidrs = (subnet.spec.cidr for subnet in subnets if subnet.name == DEFAULT_SUBNET)
    addresses = [claim_of(service, link_local) for service in services]
    return Installation(
        addresses,
        allocate_in_default=True,
        pod_cidr=next(cidrs, POD_CIDR),
        link_local=link_local or {},
        missing_service_hint="load a service from its file with --service FILE.py:NAME",
    )


def check(manifests: Sequence[Manifest], found: Installation, *, in_lab: bool = True) -> list[Problem]:
    """Raise ManifestError with the problems for which the manifests would be refused. Otherwise return
    warnings.

    `found` has the cluster-wide settings. Without `in_lab`, the manifests are for a cluster: a lab's limits
    do not apply, and a missing ConfigMap or Secret is only a warning.
    """
    problems: list[Problem] = []
    warnings: list[Problem] = []
    written: list[Manifest] = []
    authors: dict[tuple[str, str], str] = {}
    for manifest in manifests:
        resource = exported_object_cleanup.as_written(manifest.resource)
        refusals = list(built_in_kind_validation.refusals(resource, in_lab=in_lab))
        problems += [manifest.problem(refusal.cause, refusal.hint) for refusal in refusals]
        written.append(Manifest(manifest.where, resource))
        if not refusals:
            pods = list(_pods(manifest, resource))
            written += pods
            authors |= {(pod.where, str(pod.resource)): str(resource) for pod in pods}
            warnings += map(manifest.problem, built_in_kind_validation.limits(resource) if in_lab else ())
    try:
        warnings += admission.check(_with_subnets(written, found), found, _existing(found, written))
    except ManifestError as error:
        problems += error.problems
    if not problems:
        _dry_run(written, found, problems, warnings, in_lab=in_lab)
    if problems:
        raise ManifestError(_by_workload(problems, authors))
    return _by_workload(warnings, authors)


def _pods(manifest: Manifest, resource: res.Resource) -> Iterator[Manifest]:
    """Yield the first two Pods of a workload. The second one shows whether replicas conflict."""
    if isinstance(resource, Workload):
        yield from (Manifest(manifest.where, pod_of(resource, n)) for n in numbers(resource)[:2])


def _with_subnets(manifests: Sequence[Manifest], found: Installation) -> list[Manifest]:
    """Return the manifests with their Pods mutated as by the webhook, so that each has the Subnet that its
    Namespace names.
    """
    namespaces = Objects()
    for manifest in manifests:
        if isinstance(manifest.resource, res.Namespace):
            namespaces.put(manifest.resource)
    return [
        m._replace(resource=mutate_pod(namespaces, m.resource, found))
        if isinstance(m.resource, res.Pod)
        else m
        for m in manifests
    ]


def _by_workload(problems: Sequence[Problem], authors: Mapping[tuple[str, str], str]) -> list[Problem]:
    """Return the problems without duplicates, with those of a generated Pod attributed to its workload.

    `authors` maps the manifest location and the name of each generated Pod to its workload.
    """
    return list(dict.fromkeys(p._replace(what=authors.get((p.where, p.what), p.what)) for p in problems))


def _existing(found: Installation, manifests: Sequence[Manifest]) -> Objects:
    """Return the objects that exist without being in the manifests."""
    objects = Objects()
    for resource in initial_objects(found):
        objects.put(resource)

    # Only the cluster knows its nodes, so assume that juneau runs on each that a Pod names.
    pods = (m.resource for m in manifests if isinstance(m.resource, res.Pod))
    for pod in pods:
        if pod.spec.node_name and found.restricts_placement:
            node = res.Node(metadata=res.ObjectMeta(name=pod.spec.node_name, labels={NODE_READY: "true"}))
            objects.put(node.with_metadata(annotations={NODE_PROOF: node.expected_proof}))
    return objects


def _dry_run(
    manifests: Sequence[Manifest],
    found: Installation,
    problems: list[Problem],
    warnings: list[Problem],
    *,
    in_lab: bool,
) -> None:
    """Admit the objects in creation order, without creating them, and append to `problems` and `warnings`.
    This finds what shows only after mutation and allocation, such as a taken ClusterIP, and missing
    references.
    """
    objects = _existing(found, manifests)
    admit = LabAdmission(found)
    api_server = admit.complete(objects, api_service(str(NODE_ADDRESS))[0], None)
    objects.put(api_server)
    admitted = []
    for manifest in in_creation_order(manifests):
        try:
            made = admit.complete(objects, manifest.resource, objects.at(manifest.resource.key))
        except ValueError as error:
            problems.append(manifest.problem(str(error).removeprefix(f"{manifest.resource}: ")))
        else:
            objects.put(made)
            admitted.append(Manifest(manifest.where, made))
    for manifest in admitted:
        warnings += map(manifest.problem, _unsatisfied(objects, manifest.resource))
        try:
            _configure(objects, manifest.resource)
        except InvalidReference as error:  # on a cluster, something else may make a Secret
            is_fatal = in_lab or not isinstance(error, MissingReference)
            found_in = problems if is_fatal else warnings
            found_in.append(manifest.problem(str(error)))


def _unsatisfied(objects: Objects, resource: res.Resource) -> Iterator[str]:
    """Yield a warning for each reference of `resource` to an object that is not in `objects`, if such a
    reference is allowed and only reported. Each warning names the field and the consequence.
    """
    for reference, key in referenced_keys(resource):
        if reference.effect == "report" and reference.target in res.USER_KINDS and objects.at(key) is None:
            yield f"{reference.field}: there is no {key}, so {reference.reported}"


def _configure(objects: Objects, resource: res.Resource) -> None:
    if isinstance(resource, res.Pod):
        spec = LabPodSpec.of(resource.spec).model_copy(update={"enable_service_links": False})
        configuration = PodConfiguration(resource, spec, objects, "")
        for container in spec.all_containers:
            configuration.variables(container)
        for volume in spec.mounted_volumes:
            configuration.files(volume)
