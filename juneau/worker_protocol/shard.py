"""How the VPCs of a node are spread over the workers of one package."""

from typing import NamedTuple, Self


class Shard(NamedTuple):
    """The share of VPCs that one of a package's workers serves: those whose id modulo `of` is `number`. A VPC
    never moves, because its state is in the worker.
    """

    number: int = 0
    of: int = 1

    @classmethod
    def split(cls, count: int) -> list[Self]:
        """Return the shards of a package with `count` workers."""
        return [cls(number, count) for number in range(count)]

    def has(self, vpc_id: int) -> bool:
        return vpc_id % self.of == self.number

    def worker_name(self, package: str) -> str:
        return f"{package}#{self.number + 1}" if self.number else package
