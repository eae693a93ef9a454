"""An informer whose selectors change while objects are created, deleted and relabelled."""

from __future__ import annotations

import asyncio

from hypothesis import given
from hypothesis import strategies as st

from juneau.control.api.resources import Namespace, ObjectMeta
from juneau.control.api.watch_selectors import UNLABELLED, VPC_LABEL, Selector, vpc_label_value
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.informer import Informer
from juneau.testing.network import Network
from tests.control.store.store_connection import Connection

SELECTORS = {Namespace: (UNLABELLED, Selector(labels=frozenset("a")))}
WRITES = st.lists(st.tuples(st.sampled_from("xyz"), st.sampled_from(["a", "b", "c", "", None])), max_size=5)


async def write(store: EmbeddedStore, name: str, label: str | None) -> None:
    """`label` None: delete it."""
    exists = store.objects.get(Namespace, name) is not None
    if label is not None:
        metadata = ObjectMeta(name=name, labels={VPC_LABEL: label} if label else {})
        await (store.update if exists else store.create)(Namespace(metadata=metadata))
    elif exists:
        await store.delete(Namespace, name)


@given(
    st.lists(st.tuples(WRITES, st.frozensets(st.sampled_from("abc"), min_size=1)), min_size=1, max_size=6),
    st.sampled_from([2, 1000]),
)
def test_the_cache_has_exactly_the_selected_objects(steps, history):
    async def main() -> None:
        store = EmbeddedStore(history=history)
        connection = Connection(store)
        connection.pause, connection.watch = 0.5, store.watch
        informer = Informer(connection, [Namespace], lambda old, new: None, SELECTORS)
        running = asyncio.create_task(informer.run())
        await informer.wait_synced()
        for writes, labels in steps:
            selecting = asyncio.create_task(informer.select({Namespace: labels}))
            for each in writes:
                await write(store, *each)
                await asyncio.sleep(0.2)
            await selecting
        await asyncio.sleep(100)
        wanted = [
            r for r in store.objects.all(Namespace) if r.metadata.labels.get(VPC_LABEL) in {None, *labels}
        ]
        assert sorted(informer.objects.all(Namespace), key=str) == sorted(wanted, key=str)
        running.cancel()

    with Network(0) as network:
        network.run(main())


async def test_earlier_events_of_a_new_label_are_not_reported():
    """The watch continues from before the list. A deleted Pod must not take its address back for a moment."""
    store, reported = EmbeddedStore(), asyncio.Queue()
    informer = Informer(store, [Namespace], lambda old, new: reported.put_nowait(new), SELECTORS)
    running = asyncio.create_task(informer.run())
    await informer.wait_synced()
    await write(store, "gone", "b")
    await write(store, "gone", None)
    await informer.select({Namespace: frozenset("ab")})
    await write(store, "new", "b")
    assert (await reported.get()).name == "new"
    running.cancel()
    await asyncio.wait([running])


def test_a_long_name_makes_a_valid_label():
    assert vpc_label_value("a" * 62 + "-b") == "a" * 62
