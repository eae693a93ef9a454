"""Run one model for `bench.fuzz`, and print its failure and CPU times as JSON.

Usage: `python -m bench.run_model MODULE:CLASS EXAMPLES`, such as `race_models.ssh:Machine 100`.
"""

from __future__ import annotations

import json
import pkgutil
import sys
import time
import traceback
from typing import Any

from hypothesis import HealthCheck, Phase, settings


def search(machine: Any, examples: int, *phases: Phase) -> tuple[list[str], float]:
    """Return the text of the model's first failure, if it has one, and the CPU seconds of the search."""
    test = machine.TestCase()
    test.settings = settings(
        max_examples=examples,
        deadline=None,
        database=None,
        derandomize=True,
        phases=phases,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    findings = []
    began = time.process_time()
    try:
        test.runTest()
    except Exception as error:  # noqa: BLE001 (whatever the model fails with)
        findings.append("".join(traceback.format_exception_only(error)))
    return findings, time.process_time() - began


def main(reference: str, examples: int) -> None:
    machine = pkgutil.resolve_name(f"bench.{reference}")
    findings, search_s = search(machine, examples, Phase.generate)

    shrink_s = 0.0
    if findings:  # the second run repeats the search, because it has the same seed
        findings, both_s = search(machine, examples, Phase.generate, Phase.shrink)
        shrink_s = max(both_s - search_s, 0)
    print(json.dumps({"findings": findings, "cases": examples, "cpu_s": search_s, "shrink_s": shrink_s}))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
