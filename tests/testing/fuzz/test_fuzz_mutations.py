"""The dictionary, mutations of lengths, and shrinking."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.testing.fuzz import _prepare
from juneau.testing.fuzz.cases import Cases
from juneau.testing.fuzz.dictionary import Dictionary
from juneau.testing.fuzz.mutations import Edit, Mutator, apply
from juneau.testing.fuzz.run import Case
from juneau.testing.fuzz.session import Session, messages
from juneau.testing.fuzz.shrinking import shrink
from juneau.testing.fuzz.sources import Program
from juneau.testing.strategies import Receive, Send
from tests.testing.fuzz.fuzzed_servers import answer, streams


class Commands:
    def reply(self, line):
        name, *arguments = line.decode().split()
        return getattr(self, f"do_{name.lower()}")(*arguments)

    def do_show(self, form):
        return b"text\n" if form in ("plain", "wide") else b"?\n"

    def do_rewind(self, count):
        return b"ok\n" if count != "utmost" and int(count) < 4711 else b"?\n"


def test_the_words_come_from_the_names_and_constants_of_the_server():
    server = streams(lambda reader, writer: answer(reader, writer, Commands().reply))
    search = _prepare(server, {"session": b"SHOW plain\r\n"})
    *_, sizes, _, words = Cases(search.session, 0, search.program).families()
    sent = {data for case in words.cases for data in messages(case.steps)}
    assert {b"REWIND plain\r\n", b"REWIND\r\n", b"REWIND SHOW\r\n", b"SHOW wide\r\n"} <= sent
    assert 4712 in {len(data) for case in sizes.cases for data in messages(case.steps)}
    dictionary = Dictionary(search.program)
    assert (b"utmost" in dictionary.tiers[1], 4711 in dictionary.numbers) == (True, True)


@pytest.mark.parametrize(
    ("data", "grown"),
    [
        (b"*1\r\n$4\r\nword\r\n", b"*1\r\n$11\r\nlonger word\r\n"),
        (b"Size: 6\r\nVersion: 1.1\r\n\r\na word", b"Size: 13\r\nVersion: 1.1\r\n\r\na longer word"),
        (b"4:word,", b"11:longer word,"),
        (b"\x10\x07\0\4word\xff", b"\x10\x0e\0\x0blonger word\xff"),
        (b"\x09\0\0\0\xffword", b"\x10\0\0\0\xfflonger word"),
    ],
)
def test_an_edit_adjusts_the_lengths_that_cover_it(data, grown):
    edit = Edit(data.index(b"word"), data.index(b"word"), b"longer ")
    assert apply(data, edit, with_lengths=True) == grown
    assert apply(data, edit, with_lengths=False) == data.replace(b"word", b"longer word")


@given(st.binary(max_size=30) | st.text("a1 \r\n:", max_size=30).map(str.encode), st.integers())
def test_any_message_can_be_mutated_and_the_seed_decides_how(data, seed):
    def mutated():
        mutator = Mutator(Dictionary(Program()), [data], Random(seed))
        return [mutator.mutate(mutator.mutate(data)) for _ in range(20)]

    assert mutated() == mutated() != [data] * 20


def test_a_long_line_is_shrunk_to_the_limit_in_few_runs():
    failing, runs = [], []

    def fails(case):
        runs.append(case)
        failing.extend([case] * any(b"x" * 4097 in data for data in messages(case.steps)))
        return case in failing

    session = Session([Send(b"GET a b\n"), Receive(3)], udp=False)
    shrink(Case((Send(b"GET " + b"x" * 70_000 + b" b\n"), Receive(3))), session, fails)
    assert failing[-1].steps == (Send(b"x" * 4097),)
    assert len(runs) < 40
