"""The shared VPCs of tests/e2e end with their last user, whichever files are selected."""

from types import SimpleNamespace

from tests.e2e.phases import Phase, is_vpcs_needed_after


def item(path, phase, *fixtures):
    return SimpleNamespace(path=path, module=SimpleNamespace(PHASE=phase), fixturenames=fixtures)


def test_the_vpcs_stay_only_between_files_that_share_them():
    items = [
        item("changes routes", Phase.INSTALLED, "vpcs"),
        item("first", Phase.SHARED_VPCS, "vpcs"),
        item("last", Phase.OWN_VALUES, "vpcs"),
        item("needs none", Phase.OWN_VALUES),
        item("strict", Phase.STRICT_TENANCY, "vpcs"),
    ]
    assert [test.path for test in items if is_vpcs_needed_after(test.path, items)] == ["first"]


def test_a_file_that_runs_alone_removes_them():
    items = [item("alone", Phase.SHARED_VPCS, "vpcs"), item("alone", Phase.SHARED_VPCS, "vpcs")]
    assert not is_vpcs_needed_after("alone", items)
