"""A failed first write, a failed repair and a removal by another process all end in the same write."""

from contextlib import nullcontext

import pytest

from juneau.node.networking.rule_keeper import Check, KeptRules, RuleKeeper
from juneau.packetplane import PlaneError


class Kernel:
    def __init__(self):
        self.written = []
        self.refused = set()
        self.unreadable = set()

    def rules(self, check):
        async def are_intact():
            if check in self.unreadable:
                raise OSError("cannot read")
            return check in self.written

        async def write():
            if check in self.refused:
                raise OSError("no memory")
            self.written.append(check)

        return KeptRules(check, f"{check} rules", are_intact, write)


async def test_a_failed_first_write_is_reported_and_retried():
    keeper, kernel = RuleKeeper(), Kernel()
    kernel.refused.add(Check.WORKERS)
    error = "write the workers rules: no memory (try: juneau doctor)"
    with pytest.raises(PlaneError):
        await keeper.write(kernel.rules(Check.WORKERS))
    assert keeper.problems == {"workers": error}
    assert keeper.lasting_problems == []

    for _ in range(2):
        with pytest.raises(PlaneError):
            await keeper.restore(nullcontext())
    assert keeper.lasting_problems == [error]

    kernel.refused.clear()
    assert await keeper.restore(nullcontext()) == [], "nobody has removed them"
    assert kernel.written == ["workers"]
    assert keeper.problems == {}


@pytest.mark.parametrize("fault", ["refused", "unreadable"])
async def test_repairs_keep_their_order_and_go_on_after_a_failure(fault):
    keeper, kernel = RuleKeeper(), Kernel()
    for check in (Check.ROUTES, Check.WORKERS, Check.LINK):
        await keeper.write(kernel.rules(check))
    kernel.written.clear()

    getattr(kernel, fault).add(Check.WORKERS)
    with pytest.raises(PlaneError, match="workers rules"):
        await keeper.restore(nullcontext())
    assert kernel.written == ["link", "routes"]

    getattr(kernel, fault).clear()
    assert sorted(await keeper.restore(nullcontext())) == ["link rules", "routes rules", "workers rules"]
    assert await keeper.restore(nullcontext()) == []
    assert kernel.written == ["link", "routes", "workers"]
