"""Runs the real BPF program on the in-memory maps of a simulated node. Without root, tests are skipped."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import pytest

from bench.scale.fake_kernel import DictMap
from juneau.linux import namespaces
from juneau.linux.capabilities import missing_privilege
from juneau.packetplane import PlaneSettings
from juneau.packetplane.bpf import abi, compiler, loader
from juneau.packetplane.bpf.maps import BpfMap, create_map
from juneau.packetplane.maps.packet_dry_run import Prediction, Predictor, TracePacket

_READ = {*abi.MAPS}.difference(abi.WRITTEN_BY_BPF, abi.DNS_CACHE, abi.PER_CPU) | {abi.ENDPOINT_LOAD_MAP}


def predict(held: Mapping[str, DictMap], probe: TracePacket) -> Prediction:
    if missing_privilege() or (loader.needs_compiler() and not compiler.find_bcc()):
        pytest.skip("a trace runs a BPF program: needs root and bcc")
    maps, predictor = _kernel()
    for spec, opened in maps.items():
        wanted = held[spec.name].held
        for key in opened.items().keys() - wanted.keys():
            opened.delete(key)
        for key, value in wanted.items():
            opened.set(key, value)

    def with_interface() -> Prediction:
        if probe.ifindex:
            namespaces.unshare(namespaces.CLONE_NEWNET)
            command = f"ip link add sender index {probe.ifindex} type veth peer index {probe.ifindex + 1}"
            subprocess.run(command.split(), check=True, timeout=120)
        return predictor.predict(probe)

    with ThreadPoolExecutor(1) as thread:  # its network namespace ends with it
        return thread.submit(with_interface).result()


@cache
def _kernel() -> tuple[dict[abi.MapSpec, BpfMap], Predictor]:
    compiled, maps = loader.compiled(PlaneSettings()), {}
    for spec in (*_READ, abi.CALLER_MAP):
        info = compiled.maps[spec.name]._replace(max_entries=min(spec.max_entries, 1_024))
        maps[spec] = BpfMap(create_map(spec.name, info), spec, max_entries=info.max_entries)
    return maps, Predictor(maps, compiled)
