"""Run the stored histories and drawn ones on three node daemons, as root. The first finding ends the run."""

import argparse
import logging
import os
import random
import resource
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from tests.histories import steps
from tests.histories.checker import Checker
from tests.histories.draw import Draw
from tests.histories.rig.cluster import CONTROLLER, Cluster

_COMMAND = "python -m tests.histories"
_STORED = Path(__file__).parent / "stored"


def main():
    options = _parse_options()
    options.out.mkdir(parents=True, exist_ok=True)
    log = options.out / f"{CONTROLLER}.log"
    logging.basicConfig(filename=log, filemode="w", format="%(asctime)s %(levelname)s %(message)s")
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the rig is removed
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))

    counts = Counter()
    deadline = time.monotonic() + options.seconds
    with ExitStack() as cleanup:
        cluster = Cluster(cleanup, options.out)
        cluster.start()
        if not options.replay:
            for file in sorted(_STORED.glob("*.jsonl")):
                if not _play(Checker(cluster, counts), file.stem, _read_history(file), options):
                    return 1

        for seed in range(options.seed, options.seed + options.histories):
            checker = Checker(cluster, counts)
            name = "replay" if options.replay else f"seed-{seed}"
            draw = Draw(seed, checker.timeline, checker.world.sandboxes)
            if not _play(checker, name, options.replay or draw.history(options.rounds), options):
                return 1
            counts["histories without a finding"] += 1
            if time.monotonic() > deadline:
                break

    for name, number in sorted(counts.items()):
        print(f"{number:>10,}  {name}")
    return 0


def _play(checker, name, history, options):
    """Play and store one history. Return whether it had no finding."""
    file = options.out / f"{name}.jsonl"
    began = time.monotonic()
    try:
        checker.play(history)
    except steps.Finding as finding:
        print(steps.to_text(checker.played))
        print(f"FINDING in {name}, at step {len(checker.played)}: {finding}")
        print(f"To replay the steps above: {_COMMAND} --replay {file} --histories 3")
        return False
    finally:
        file.write_text(steps.to_text(checker.played))
    print(f"{name}: {len(checker.played)} steps, {time.monotonic() - began:.0f} s, no finding")
    return True


def _parse_options():
    parser = argparse.ArgumentParser(prog=_COMMAND, description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=random.randrange(10**6), help="of the first history (default: random)")
    add("--histories", type=int, default=40, help="how many to draw, or how often to replay (default: 40)")
    add("--rounds", type=int, default=10, help="rounds of changes in each history (default: 10)")
    add("--seconds", type=float, default=float("inf"), help="start no further history after this time")
    add("--replay", type=_read_history, metavar="FILE", help="play these steps instead of drawn ones")
    add("--out", type=Path, default=Path("build/histories"), help="for steps and logs (default: %(default)s)")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("node daemons need root")
    return options


def _read_history(path):
    try:
        history = steps.from_text(Path(path).read_text(encoding="utf-8-sig"))
    except (OSError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"{path}: {error}") from None
    if history[-1:] != [["check"]]:  # the finding came in the middle of a round
        history.append(["check"])
    return history


if __name__ == "__main__":
    sys.exit(main())
