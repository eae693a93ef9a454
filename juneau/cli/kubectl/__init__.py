"""`kubectl juneau`: diagnoses network problems in a cluster. It needs neither root nor Linux."""

from juneau.cli.missing_extras import explain
from juneau.deprecated import forward


def main() -> None:
    try:
        from juneau.cli.kubectl.commands import run

        run()
    except ModuleNotFoundError as missing:
        explain(missing, "cluster")


forward(globals())
