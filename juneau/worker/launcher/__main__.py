"""Runs `juneau worker` with a `ProgramPlan` in JSON, as `WorkerProgram` does."""

import json
import sys

from juneau.supervision.readiness_file import ReadinessFile
from juneau.supervision.worker_program import ProgramPlan
from juneau.worker.launcher.program import run
from juneau.worker_protocol import codec

if __name__ == "__main__":
    run(codec.from_json(ProgramPlan, json.loads(sys.argv[1])), ReadinessFile(None))
