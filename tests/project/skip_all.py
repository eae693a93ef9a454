"""A plugin of pytest that skips every test, to show where and in which order xdist would run it."""

import pytest


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.skip)
