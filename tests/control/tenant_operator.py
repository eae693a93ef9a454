"""Runs the commands of docs/operate/tenants.md against an API server, with Helm 3 or 4."""

import asyncio
import os
import re
import subprocess
from itertools import count

from tests.docs.doc_blocks import ROOT, block
from tests.timing.waiting import until


def guide(marker):
    return block("docs/operate/tenants.md", marker, "sh")


class Operator:
    """Runs commands. Namespaces outlive a test, so `ada` and `bob` get a new number as a suffix."""

    _numbers = count()

    def __init__(self, kubeconfig, helm_version):
        self.helm_version = helm_version
        self._number = next(self._numbers)
        self.ada = f"ada{self._number}"
        path = f"{os.environ['KUBEBUILDER_ASSETS']}:{os.environ['PATH']}"
        self._environment = os.environ | {"KUBECONFIG": str(kubeconfig), "PATH": path}
        if helm_version == 3:
            folder = subprocess.check_output([ROOT / "e2e/oldest", "helm"], text=True).strip()
            self._environment["HELM"] = f"{folder}/helm"

    async def run(self, script, *, fails=False):
        script = re.sub(r"\b(ada|bob)\b", rf"\g<1>{self._number}", script)
        command = ["bash", "-ec", f'exec 2>&1; helm() {{ scripts/helm "$@"; }}\n{script}']
        options = {"cwd": ROOT, "env": self._environment, "capture_output": True, "text": True}
        done = await asyncio.to_thread(subprocess.run, command, **options)  # the webhooks run in this thread
        assert bool(done.returncode) == fails, done.stdout
        return re.sub(r"\b(ada|bob)\d+", r"\1", done.stdout)

    async def expect_for_new_pod(self, namespace, text):
        """Wait until a new Pod's Subnet, or the reason for its refusal, has this text."""
        subnet = r"jsonpath=in {.metadata.annotations.juneau\.loutres\.me/subnet}."
        trial = f"kubectl run new -n {namespace} --image=none --dry-run=server -o '{subnet}' || true"

        async def has_text():
            return text in await self.run(trial)

        await until(has_text)
