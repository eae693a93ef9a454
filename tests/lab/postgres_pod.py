"""A real PostgreSQL as the Service postgres.data of a lab."""

import pytest

from bench.peers import postgres


@pytest.fixture
def database(require):
    """The manifests of a PostgreSQL that refuses an eleventh connection."""
    require("" if postgres.find_programs() else "no PostgreSQL")
    with postgres.manifests(max_connections=10) as manifests:
        yield manifests
