"""Makes the objects in the caches of the controller, the webhook and the nodes small.

Most of a Pod describes its containers, which juneau hardly reads. So each process has a function here that
keeps only the fields of a Pod's JSON that this process reads. A field that is left out has its default value:
code that begins to read another field of a cached Pod must add it here.

A trimmed Pod must never be written back as a whole. `ApiStore` refuses that, and patches single fields.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, Final, TypeAlias

from pydantic import BaseModel

from juneau.control.api.manifest.exported_object_cleanup import LAST_APPLIED
from juneau.control.api.mutation.address_check import ADMITTED_CIDR
from juneau.control.api.resources import ANNOTATION
from juneau.model import probe_ports
from juneau.model.bandwidth import POD_ANNOTATIONS

Json: TypeAlias = dict[str, Any]
TrimPod: TypeAlias = Callable[[Json], Json]

_SPEC: Final = ("nodeName", "hostNetwork")
_PORTS: Final = ("name", "ports", "restartPolicy")
"""The fields of a container from which `Pod.named_ports` is made."""
_HANDLERS: Final = ("startupProbe", "livenessProbe", "readinessProbe", "lifecycle")
_TEXT_MAPS: Final = ("labels", "annotations", "pod_labels")
_MOST_SHARED_ENTRIES: Final = 64
_LONGEST_SHARED: Final = 64
"""The most characters of a string that is deduplicated among cached objects. This keeps the table of such
strings small.
"""


def for_controller(pod: Json) -> Json:
    """Return the fields of a Pod that the controllers read."""
    trimmed = _trimmed(pod, (*_SPEC, "schedulingGates"), _PORTS, _is_read_by_controller)
    for field in ("initContainers", "containers"):
        trimmed["spec"][field] = [each for each in trimmed["spec"][field] if each.get("ports")]
    return trimmed


def for_node(pod: Json) -> Json:
    """Return the fields of a Pod that a node reads. The daemon also reads the conditions of its own Pod."""
    spec_fields = (*_SPEC, "hostname", "subdomain", "serviceAccountName")
    trimmed = _trimmed(pod, spec_fields, (*_PORTS, *_HANDLERS), _is_read_by_node)
    trimmed["status"]["conditions"] = (pod.get("status") or {}).get("conditions") or []
    return trimmed


def for_webhook(pod: Json) -> Json:
    """Return a Pod's JSON with only the fields that the admission webhook reads from cached Pods. The Pod
    under review comes with the request.

    If juneau has rewritten the ports of a Pod's probes, the result also keeps the containers' main fields and
    the volumes' names. By these, the webhook finds the original of a copy that `kubectl debug --copy-to`
    creates.
    """
    compared = (*_PORTS, *_HANDLERS, "image", "command", "args", "env")
    trimmed = _trimmed(pod, _SPEC, compared, lambda key: key != LAST_APPLIED)
    if ANNOTATION + probe_ports.ANNOTATION in trimmed["metadata"]["annotations"]:
        volumes = pod["spec"].get("volumes") or ()
        trimmed["spec"]["volumes"] = [_only(each, ("name",)) for each in volumes]
    else:
        trimmed["spec"] = _only(trimmed["spec"], _SPEC)
    return trimmed


def _trimmed(
    pod: Json, spec_fields: Iterable[str], container_fields: Iterable[str], is_read: Callable[[str], bool]
) -> Json:
    """Return a copy of a Pod's JSON with only `spec_fields` in its spec, `container_fields` in each
    container, and the annotations whose keys `is_read` accepts. Its status keeps the phase, the IP address
    and the condition Ready.
    """
    annotations = pod["metadata"].get("annotations") or {}
    kept = {key: text for key, text in annotations.items() if is_read(key)}
    whole_spec = pod.get("spec") or {}
    spec = _only(whole_spec, spec_fields)
    for field in ("initContainers", "containers"):
        spec[field] = [_only(each, container_fields) for each in whole_spec.get(field) or ()]
    whole_status = pod.get("status") or {}
    status = _only(whole_status, ("phase", "podIP"))
    conditions = whole_status.get("conditions") or ()
    status["conditions"] = [_only(each, ("type", "status")) for each in conditions if each["type"] == "Ready"]
    return {"metadata": pod["metadata"] | {"annotations": kept}, "spec": spec, "status": status}


def _only(fields: Json, names: Iterable[str]) -> Json:
    return {name: fields[name] for name in names if name in fields}


def _is_ours(annotation: str) -> bool:
    return annotation.startswith(ANNOTATION)


def _is_read_by_controller(annotation: str) -> bool:
    return _is_ours(annotation) or annotation == ADMITTED_CIDR


def _is_read_by_node(annotation: str) -> bool:
    return _is_ours(annotation) or annotation in POD_ANNOTATIONS.values()


def share_parts(model: BaseModel) -> None:
    """Save memory by deduplicating the short strings and the sets of field names in a newly parsed model, and
    in the models inside it.

    pydantic gives each model a set of the fields that were given, which is nearly half of its memory. A
    shared set must never change. None does, because the models are frozen and `model_copy` copies the set.
    """
    object.__setattr__(
        model, "__pydantic_fields_set__", _shared_set(frozenset(model.__pydantic_fields_set__))
    )
    fields = model.__dict__
    for name, value in fields.items():
        if not value:
            continue
        kind = type(value)
        if kind is str:
            if len(value) <= _LONGEST_SHARED:  # `_shared_text` without a call, which costs more
                fields[name] = _first_equal(value)
        elif kind is dict:
            if name in _TEXT_MAPS and len(value) <= _MOST_SHARED_ENTRIES:
                fields[name] = {_shared_text(key): _shared_text(text) for key, text in value.items()}
        elif kind is tuple or kind is list:
            if isinstance(value[0], BaseModel):
                for each in value:
                    share_parts(each)
        elif isinstance(value, BaseModel):
            share_parts(value)


@lru_cache(1024)
def _shared_set(names: frozenset[str]) -> set[str]:
    return set(names)


def _shared_text(text: str) -> str:
    return _first_equal(text) if len(text) <= _LONGEST_SHARED else text


@lru_cache(4096)
def _first_equal(text: str) -> str:
    """Intern a string: return an equal one that was seen recently, or else `text` itself. `sys.intern` would
    never free a string in Python 3.12.
    """
    return text
