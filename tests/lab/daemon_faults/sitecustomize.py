"""Injects faults into the daemons and workers of test_handover.py, whose PYTHONPATH has this folder."""

import logging
import os
import signal
import sys
from pathlib import Path

FAULT, STOP_AT = os.environ["FAULT"], Path(os.environ["STOP_AT"])


def at_step(record):
    """Stop before the step whose log message has the text of a file. The fault `exception` raises there."""
    try:
        step = STOP_AT.read_text()
    except FileNotFoundError:  # the other daemon may remove it at any time
        step = ""

    if step and step in f"{record.name}: {record.getMessage()}":
        STOP_AT.unlink()
        if FAULT == "exception":
            raise RuntimeError("a planted defect")
        signal.raise_signal(signal.SIGSTOP)
    return True


logging.getLogger("juneau.node.process.handover").addFilter(at_step)

if FAULT == "slow imports" and "--take-over" in sys.orig_argv:
    slow_modules = {"pydantic", "aiohttp", "juneau.packetplane"}

    def stop_at_the_first(event, arguments):
        if event == "import" and arguments[0] in slow_modules:
            slow_modules.clear()
            signal.raise_signal(signal.SIGSTOP)

    sys.addaudithook(stop_at_the_first)
if FAULT in ("patient", "impatient") and "--take-over" in sys.orig_argv:
    from juneau.node.workers import attached_worker

    attached_worker._TAKEOVER_S = 3600 if FAULT == "patient" else 1
if FAULT == "slow start" and "juneau.worker.process.process" in sys.orig_argv:
    import asyncio

    from juneau.services import VirtualService

    told = asyncio.Event()

    async def start(self):
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, told.set)
        print(f"process {os.getpid()} waits for SIGUSR2", file=sys.stderr)
        await told.wait()

    VirtualService.start = start
if FAULT == "resolver" and "juneau.worker.process.built_in_process" in sys.orig_argv:
    from juneau.services.built_in.dns.service import DnsService

    DnsService.handle_udp = lambda self, request, _: request.payload[:2] + b"\x81\x82" + request.payload[4:]
