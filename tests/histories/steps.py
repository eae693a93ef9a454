"""A history as text: one step on each line, as a JSON list of a name and its arguments."""

import json

ARGUMENTS = {
    "put": ("kind", "name", "spec"),
    "delete": ("kind", "name"),
    "label_namespace": ("name", "subnet"),
    "move_address": ("address", "node"),
    "set_routed_cidrs": ("cidrs",),
    "start_pod": ("name", "subnet", "node", "app", "address"),
    "change_pod": ("name", "app", "state"),
    "stop_pod": ("name",),
    "kill": ("process",),
    "pause": ("node",),
    "delay": ("process", "kind", "expires"),
    "roll_out": ("node", "release"),
    "wait": (),
    "check": (),
}


class Skipped(Exception):
    """A step was not possible, and has changed nothing."""


class Finding(Exception):
    """juneau has not done what the manual says."""


def to_text(steps):
    return "".join(json.dumps(step) + "\n" for step in steps)


def from_text(text):
    """Lines that are empty or begin with # are left out, so a history can be shortened in an editor."""
    steps = []
    for number, line in enumerate(text.splitlines(), 1):
        if line.strip() and not line.lstrip().startswith("#"):
            try:
                steps.append(_checked(json.loads(line)))
            except ValueError as error:
                raise ValueError(f"line {number}: {error}") from None
    return steps


def _checked(step):
    match step:
        case [str(name), *arguments] if name in ARGUMENTS:
            if len(arguments) != len(ARGUMENTS[name]):
                raise ValueError(f"{name} takes ({', '.join(ARGUMENTS[name])})")
            return step
    raise ValueError(f"not a list that begins with one of {', '.join(ARGUMENTS)}")


def play(steps, actions, played):
    """Carry out steps with the functions in `actions`, and append those that had an effect to `played`.

    A step that raises a Finding is the last one there.
    """
    for step in steps:
        name, *arguments = step
        played.append(step)
        try:
            actions[name](*arguments)
        except Skipped:
            played.pop()
