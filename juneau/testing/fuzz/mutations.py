"""Changes a message by words, numbers and lengths. It knows no protocol, only what most of them share."""

from __future__ import annotations

import functools
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from random import Random
from typing import Final, Literal, NamedTuple

from juneau.testing.fuzz.dictionary import Dictionary

EDGE: Final = 500
"""The number of bytes at either end of a long message on which cuts and changes of single bytes concentrate.
Headers and terminators are there. Words are looked for in twice as many bytes at the start.
"""
LONG: Final = 70_000
"""The size in bytes of a long insertion. It exceeds 64 KiB, the most common limit of a line and the range of
a 16-bit length.
"""
_MAX_SIZE: Final = 1_100_000
_NEAREST: Final = 20
"""How many of the closest alternatives to a word (`Dictionary.siblings`) the systematic edits try. Random
mutations draw from the others too.
"""
_MAX_REPEATS: Final = 1_100
"""The most repetitions of a part of a message. The number is above Python's default recursion limit of 1,000,
so that nested input can overflow a recursive parser.
"""
_NUMBERS: Final = b"", b"0", b"-1", b"x", b"99999999999999999999"
_ODD_NUMBERS: Final = b"1.5", b"1e999", b"nan", b"+1", b"0x1", b"1_0", "²".encode(), b"9" * 5_000
_WORDS: Final = b"", b"A" * 300, "é".encode()
_ODD_WORDS: Final = (
    *(b"\0", b"\xff", b"%", b"%s", b"%00", b"%ff", b"{}", b"[]", b'""', b"null", b"true", b"..", b"\\"),
    *(b"\\ud800", "\N{SNOWMAN}".encode(), b" ", b"\r", b"\n", b"\t", b'"', b"'", b"(", b"[", b"<", b"*"),
)
_SEPARATORS: Final = b" ", b" ", b" ", b"=", b":", b": ", b",", b";", b"/", b"-", b".", b"?", b"&", b""
_WORD: Final = re.compile(rb"[0-9]+|[A-Za-z]+")
_NAME: Final = re.compile(rb"[A-Za-z][A-Za-z_]+")
_TOKEN: Final = re.compile(rb"[0-9]+|[A-Za-z]+|\r\n|.", re.DOTALL)
_FIELD: Final = re.compile(rb"[\w-]+|\"[^\"]*\"")
_SPACED: Final = re.compile(rb"\S+")
_LINE: Final = re.compile(rb"[^\r\n]+")
_LINE_END: Final = re.compile(rb"\r?\n|\Z")
_BINARY: Final = re.compile(rb"[^\t\r\n -~]")
_DECIMAL_LENGTH: Final = re.compile(
    rb"""
    (?<![0-9.]) (?P<size> [1-9][0-9]{0,6} ) (?![0-9.])  # a whole number, and no part of a version or address
    (?: \r?\n | \W? )                                   # the delimiter after it, if there is one
    """,
    re.VERBOSE,
)
_HEADER: Final = 16
"""The size in bytes of the header that a binary message is assumed to have. A length field in it may count
the whole message, or data that does not follow the field directly.
"""

# The kinds of random edits, with their weights. Another order would change the cases of each seed.
_TEXT_EDITS: Final = {
    "related word": 2,
    "any value": 1,
    "other rest of the line": 1,
    "new line": 4,
    "more arguments": 2,
    "value beside the word": 1,
    "deletion": 1,
    "shorter line": 1,
    "repetition": 1,
    "other command": 2,
    "no last argument": 2,
    "odd token": 1,
}
_BINARY_EDITS: Final = {
    "deletion": 1,
    "insertion": 1,
    "repetition": 1,
    "flipped bit": 1,
    "extreme integer": 1,
    "other payload": 3,
    "related integer": 5,
}


class Edit(NamedTuple):
    start: int
    end: int
    new: bytes


class _Length(NamedTuple):
    """A number in a message that equals the size of a later part of it."""

    start: int
    end: int
    order: Literal["big", "little"] | None
    """The byte order of a binary length, or None for a decimal one."""
    covers: range

    def grown(self, growth: int) -> bytes:
        """Return the field's bytes for a part that is `growth` bytes longer. A binary length wraps around."""
        size = max(0, len(self.covers) + growth)
        if self.order is None:
            return b"%d" % size

        width = self.end - self.start
        wrapped: int = size % 256**width
        return wrapped.to_bytes(width, self.order)

    @property
    def payload_start(self) -> int:
        """The offset of the first counted byte after the field. A length may also count its own header."""
        return max(self.end, self.covers.start)


def edges(data: bytes) -> list[int]:
    return [*range(min(EDGE, len(data))), *range(max(EDGE, len(data) - EDGE), len(data))]


@functools.lru_cache(256)
def _lengths(data: bytes) -> list[_Length]:
    """Return the numbers near the start of `data` that equal the size of a part of it, and so seem to be
    length fields. The last comes first.
    """
    found = _decimal_lengths(data)
    if _BINARY.search(data[:EDGE]):
        found += _binary_lengths(data)
    return sorted(found, key=lambda each: -each.start)


def _decimal_lengths(data: bytes) -> list[_Length]:
    found = []
    for number in _DECIMAL_LENGTH.finditer(data[: 2 * EDGE]):
        size = int(number["size"])
        if number.end() + size > len(data):
            continue  # fewer bytes follow

        directly_after = range(number.end(), number.end() + size)  # as in the netstring "5:hello,"
        at_the_end = range(len(data) - size, len(data))  # as with HTTP's Content-Length
        for part in (directly_after, at_the_end):
            if _may_be_payload(data, part):
                found.append(_Length(*number.span("size"), order=None, covers=part))
                break
    return found


def _may_be_payload(data: bytes, part: range) -> bool:
    """Return whether a part of `data` is more than white space, and has no letter or digit next to it."""
    byte_before = data[part.start - 1 : part.start]
    byte_after = data[part.stop : part.stop + 1]
    if byte_before.isalnum() or byte_after.isalnum():
        return False
    return not data[part.start : part.stop].isspace()


def _binary_lengths(data: bytes) -> list[_Length]:
    found = []
    taken: set[int] = set()
    for width in (4, 2, 1):  # the widest first, because the low byte of a length looks like a length too
        for at in range(min(EDGE, len(data) - width)):
            field = range(at, at + width)
            for order in ("big", "little"):
                size = int.from_bytes(data[field.start : field.stop], order)
                part = _counted_part(data, field, size)
                if part is not None and taken.isdisjoint(field):
                    taken.update(field)
                    found.append(_Length(field.start, field.stop, order, covers=part))
    return found


def _counted_part(data: bytes, field: range, size: int) -> range | None:
    """Return the offsets of the bytes that a binary field with the value `size` seems to count, or None."""
    if size == 0:
        return None

    # A short word follows its length, as a label does in DNS.
    if 2 < size < 32:
        word = data[field.stop : field.stop + size]
        if len(word) == size and word.isalnum():
            return range(field.stop, field.stop + size)

    # Any other part must reach to the end of the message.
    start = len(data) - size
    follows_field = start == field.stop
    follows_header = field.stop < start <= _HEADER
    is_whole_message = start == 0 and field.start < _HEADER
    if follows_field or follows_header or is_whole_message:
        return range(start, len(data))
    return None


def _covering(data: bytes, edit: Edit) -> list[_Length]:
    """Return the length fields that the edit makes wrong, the last first."""
    if len(edit.new) == edit.end - edit.start:
        return []
    return [
        each for each in _lengths(data) if each.payload_start <= edit.start and edit.end <= each.covers.stop
    ]


def changes_a_length(data: bytes, edit: Edit) -> bool:
    return bool(_covering(data, edit))


def apply(data: bytes, edit: Edit, *, with_lengths: bool) -> bytes:
    """Return `data` with the edit applied, whose new bytes are cut to `_MAX_SIZE`.

    With `with_lengths`, also adjust the length fields in `data` that cover the edit, so that it gets past the
    framing.
    """
    result = data[: edit.start] + edit.new[:_MAX_SIZE] + data[edit.end :]
    if with_lengths:
        # A decimal length may gain or lose a digit. Going from the last field to the first keeps the
        # offsets of the earlier fields valid, and lets them count that digit too.
        for field in _covering(data, edit):
            result = result[: field.start] + field.grown(len(result) - len(data)) + result[field.end :]
    return result


def replacement_of_a_word(data: bytes, mutated: bytes) -> Edit | None:
    """Return the edit that turns `data` into `mutated`, if it replaces one word and adjusts the lengths.

    Return None if the two differ in another way.
    """
    old = list(_NAME.finditer(data))
    new = _NAME.findall(mutated)
    if len(old) != len(new):
        return None
    edits = [Edit(*word.span(), other) for word, other in zip(old, new, strict=True) if word[0] != other]
    return edits[0] if len(edits) == 1 and apply(data, edits[0], with_lengths=True) == mutated else None


def unknown_word(data: bytes, start: int, end: int) -> Edit:
    """Return an edit that replaces the word `data[start:end]` by "qzqz…" of the same length, which no server
    knows. It is in upper case if the word is.
    """
    return Edit(start, end, _cased((b"qz" * (end - start))[: end - start], data[start:end]))


def unknown_words(data: bytes) -> Iterator[Edit]:
    """Yield an `unknown_word` for each of the first `_NEAREST` words in the first 1,000 bytes."""
    for word in islice(_NAME.finditer(data, 0, 2 * EDGE), _NEAREST):
        yield unknown_word(data, *word.span())


def _line_end(data: bytes, at: int) -> re.Match[bytes]:
    return next(_LINE_END.finditer(data, at))


def _cased(new: bytes, old: bytes) -> bytes:
    """Return `new`, in upper case if `old` is in upper case.

    A server may expect upper case on the wire, although its code has the word in lower case.
    """
    return new.upper() if old.isupper() else new


class Mutator:
    def __init__(self, dictionary: Dictionary, messages: Sequence[bytes], random: Random) -> None:
        self._dictionary = dictionary
        self._messages = messages
        self._random = random
        self._siblings = functools.lru_cache(1024)(dictionary.siblings)
        self._limits = [number + 1 for number in dictionary.numbers if 16 <= number < _MAX_SIZE]
        """The sizes that are one more than a number in the server's code, which may be a limit. Only numbers
        from 16 to below `_MAX_SIZE` count.
        """

    # Systematic edits

    def of_bytes(self, data: bytes) -> Iterator[Edit]:
        """Yield edits that replace one word or number by an extreme one, or delete or change one byte."""
        inside_words: set[int] = set()
        for word in _WORD.finditer(data[: 2 * EDGE]):
            inside_words.update(range(word.start() + 1, word.end() - 1))
            replacements = _NUMBERS if word[0].isdigit() else _WORDS
            for new in replacements:
                yield Edit(*word.span(), new)

        for at in edges(data):
            if at in inside_words:
                continue  # the first and the last byte of a word stand for the others
            yield Edit(at, at + 1, b"")

            old = data[at]
            values = {0, 255, (old + 1) % 256, (old - 1) % 256}
            for value in sorted(values - {old}):
                yield Edit(at, at + 1, bytes([value]))

    def of_sizes(self, data: bytes) -> Iterator[Edit]:
        """Yield edits that make the message, a word or a line too long, or a length field wrong."""
        yield Edit(0, len(data), data[:1] * LONG)
        yield Edit(len(data), len(data), b"A" * LONG)
        long_line = b"A" * LONG + _line_end(data, 0)[0]
        yield Edit(0, 0, long_line * 2)  # the second arrives during error recovery

        for word in _WORD.finditer(data[: 2 * EDGE]):
            size = 5_000 if word[0].isdigit() else LONG  # `int` refuses more than 4,300 digits
            yield Edit(*word.span(), word[0][-1:] * size)

        # Repeat a line's last byte until the line, with its line end, is just above a limit of the server.
        for line in islice(_LINE.finditer(data, 0, 2 * EDGE), _NEAREST):
            line_size = _line_end(data, line.end()).end() - line.start()
            larger_sizes = [size for size in self._limits if size > max(64, line_size)]
            for size in larger_sizes[:_NEAREST]:
                yield Edit(line.end(), line.end(), line[0][-1:] * (size - line_size))

        # Change a length, or remove all or the last of the bytes that it counts.
        for field in _lengths(data):
            for growth in (-1, 1, -len(field.covers), LONG):
                yield Edit(field.start, field.end, field.grown(growth))
            yield Edit(field.payload_start, field.covers.stop, b"")
            yield Edit(field.covers.stop - 1, field.covers.stop, b"")

    def of_words(self, data: bytes) -> Iterator[Edit]:
        """Yield edits that each replace one word in the first 1,000 bytes of `data` by a related word from
        the server's code, such as another command. Each word gets up to `_NEAREST` replacements.

        For a line's first word, further edits also drop the rest of the line, or make the old word the only
        argument. In a binary message, each of the first 8 bytes is also replaced by numbers from the
        server's code, unless it and the next are letters.
        """
        if _BINARY.search(data[:_HEADER]):  # its words are the numbers in its header
            codes = [number for number in self._dictionary.numbers if 0 < number < 256][: 2 * _NEAREST]
            places = [at for at in range(min(len(data), _HEADER // 2)) if not data[at : at + 2].isalpha()]
            yield from (Edit(at, at + 1, bytes([code])) for at in places for code in codes)

        # Protocols differ in what a word is, so three definitions are tried.
        spans = []
        for pattern in (_WORD, _FIELD, _SPACED):
            spans += [word.span() for word in pattern.finditer(data[: 2 * EDGE])]

        for start, end in dict.fromkeys(spans):
            old = data[start:end]
            begins_a_line = not data[:start].strip() or data[start - 1] == ord("\n")
            for sibling in self._siblings(old)[:_NEAREST]:
                new = _cased(sibling, old)
                yield Edit(start, end, new)
                if begins_a_line:
                    line_end = _line_end(data, end).start()
                    yield Edit(start, line_end, new)
                    yield Edit(start, line_end, new + b" " + old)

    def of_single_words(self, data: bytes) -> Iterator[Edit]:
        """Yield edits that each replace one word of `data` by an unknown word, or by a related one from the
        server's code. Only the first `_NEAREST` words in the first 1,000 bytes are replaced.
        """
        for edit in unknown_words(data):
            yield edit
            word = data[edit.start : edit.end]
            known = filter(_NAME.fullmatch, self._siblings(word)[:_NEAREST])
            yield from (Edit(edit.start, edit.end, _cased(new, word)) for new in known)

    # Random edits

    def mutate(self, data: bytes) -> bytes:
        random = self._random
        if len(data) >= LONG:
            return data
        is_binary = random.random() < (0.7 if _BINARY.search(data[:EDGE]) else 0.05)
        edit = self._binary_edit(data) if is_binary and data else self._text_edit(data)
        return apply(data, edit, with_lengths=random.random() < 0.8)

    def _span(self, data: bytes, *patterns: re.Pattern[bytes]) -> tuple[int, int]:
        """Return the start and end of a random match of one of the patterns, or else of all `data`."""
        pattern = self._random.choice(patterns)
        spans = [found.span() for found in pattern.finditer(data, 0, 2 * EDGE)]
        return self._random.choice(spans or [(0, len(data))])

    def _text_edit(self, data: bytes) -> Edit:
        """Choose a word, and return a random edit of it or its line, whose first word is the command."""
        random = self._random
        start, end = self._span(data, _WORD, _FIELD, _SPACED)
        old = data[start:end]

        line_start = data.rfind(b"\n", 0, start) + 1
        line_end = _line_end(data, end).start()
        newline = _line_end(data, end)[0]
        first_word = _FIELD.search(data, line_start, line_end)
        command = first_word[0] if first_word else b""

        match self._choose(_TEXT_EDITS):
            case "related word":
                return Edit(start, end, self._number(old) if old.isdigit() else self._word(old))
            case "any value":
                return Edit(start, end, self._value(command))
            case "other rest of the line":
                return Edit(start, line_end, self._value(command) + self._arguments(command))
            case "new line":  # in the place of this one, or before it
                new_command = self._word(command)
                line = new_command + self._arguments(new_command)
                if random.random() < 0.7:
                    return Edit(line_start, line_end, line)
                return Edit(line_start, line_start, line + newline)
            case "more arguments":
                return Edit(line_end, line_end, self._arguments(command) or self._value(command))
            case "value beside the word":
                at = random.choice((start, end))
                value = self._value(command)
                separator = random.choice(_SEPARATORS)
                return Edit(at, at, value + separator if at == start else separator + value)
            case "deletion":
                return Edit(*self._span(data, _TOKEN, _TOKEN, _SPACED, _LINE), b"")
            case "shorter line":
                return Edit(random.choice((start, end, max(0, start - 1))), line_end, b"")
            case "repetition":
                token = self._span(data, _TOKEN)
                if random.random() < 0.4:
                    return self._repeated(data, line_start, line_end + len(newline))
                return self._repeated(data, *token)
            case "other command":
                at = data.find(command, line_start)
                return Edit(at, at + len(command), self._word(command))
            case "no last argument":  # it is often optional
                last_space = data.rfind(b" ", 0, line_end)
                return Edit(max(line_start, last_space), line_end, b"")
            case _:  # an odd token
                return Edit(*self._span(data, _TOKEN), random.choice(_ODD_WORDS))

    def _binary_edit(self, data: bytes) -> Edit:
        """Take a few bytes for an integer, most often near the start, and return a random edit there."""
        random = self._random
        reach = random.choice((2, _HEADER, EDGE, len(data)))
        at = random.randrange(min(len(data), reach))
        width = random.choice((1, 1, 1, 1, 2, 2, 4, 8))
        order: Literal["big", "little"] = "big" if random.random() < 0.75 else "little"
        old = int.from_bytes(data[at : at + width], order)

        match self._choose(_BINARY_EDITS):
            case "deletion":
                return Edit(at, random.choice((at + width, len(data))), b"")
            case "insertion":
                at = random.choice((at, len(data)))
                return Edit(at, at, random.choice((random.randbytes(width), b"\0" * width, self._value())))
            case "repetition":
                return self._repeated(data, at, at + width)
            case "flipped bit":
                value = old ^ (1 << random.randrange(8 * width))
            case "extreme integer":
                sign_bit = 256**width // 2
                value = random.choice((-1, -2, sign_bit, sign_bit - 1, random.getrandbits(64)))
            case "other payload" if _lengths(data):
                field = random.choice(_lengths(data))
                payloads = self._dictionary.draw(random), random.randbytes(width), b"A" * self._size()
                return Edit(field.payload_start, field.covers.stop, random.choice(payloads))
            case _:  # a related integer
                value = self._integer(old)
        return Edit(at, at + width, (value % 256**width).to_bytes(width, order))

    def _choose(self, weights: dict[str, int]) -> str:
        """Return a random name of `weights`. One with twice the weight is twice as likely."""
        return self._random.choice(list(Counter(weights).elements()))

    def _repeated(self, data: bytes, start: int, end: int) -> Edit:
        """Return an edit that repeats `data[start:end]` a random number of times. That is at most
        `_MAX_REPEATS`, as the part may be a whole request.
        """
        return Edit(start, end, data[start:end] * min(self._count(), _MAX_REPEATS))

    def _word(self, old: bytes) -> bytes:
        """Return a random word of the server's code, mostly one that is related to `old`."""
        random = self._random
        siblings = self._siblings(old[:EDGE])
        if siblings and random.random() < 0.85:
            count = random.choice((_NEAREST, _NEAREST, len(siblings)))
            return _cased(random.choice(siblings[:count]), old)

        new = self._dictionary.draw(random)
        return _cased(new, old) if random.random() < 0.5 else new

    def _value(self, command: bytes = b"") -> bytes:
        random = self._random
        own = self._dictionary.arguments(command)
        if own and random.random() < 0.4:
            return random.choice(own)
        match random.randrange(10):
            case 0 | 1 | 2:
                return self._number(b"1")
            case 3 | 4 | 5:  # such as a key that the session has stored
                message = random.choice(self._messages)
                return message[slice(*self._span(message, _FIELD, _SPACED))]
            case 6:
                return random.choice(_ODD_WORDS) if random.random() < 0.9 else b"A" * self._size()
            case _:
                return self._dictionary.draw(random)

    def _arguments(self, command: bytes) -> bytes:
        random = self._random
        count = self._random.choice((0, 1, 1, 1, 2, 2, 3))
        separator = b" " if random.random() < 0.75 else random.choice(_SEPARATORS)
        values = [self._value(command) for _ in range(count)]
        if count > 1 and random.random() < 0.2:
            values[-2:] = [b"=".join(values[-2:])]
        return b"".join(separator + value for value in values)

    def _integer(self, old: int) -> int:
        """Return a random integer at or near 0, `old`, a number in the server's code, or a type's limit."""
        random = self._random
        numbers = self._dictionary.numbers
        count = random.choice((_NEAREST, len(numbers)))
        in_code = random.choice(numbers[:count] or [0])
        type_limit = 1 << random.choice((7, 8, 15, 16, 31, 32, 63, 64))

        base = random.choice((0, 0, old, in_code, in_code, type_limit))
        distance = random.choice((0, 0, 0, 1, -1, random.randrange(16)))
        return base + distance

    def _number(self, old: bytes) -> bytes:
        if self._random.random() < 0.25:
            return self._random.choice(_NUMBERS + _ODD_NUMBERS)
        return b"%d" % self._integer(int(old[:20]))

    def _count(self) -> int:
        return self._size() if self._random.random() < 0.12 else self._random.choice((2, 2, 3, 20))

    def _size(self) -> int:
        """Return a random size in bytes that may exceed a limit of the server: 300, 5,000, 70,000, or one
        more than a number in the server's code (130 if it has no suitable number).
        """
        return self._random.choice((300, 300, 5_000, LONG, *self._random.choices(self._limits or [130], k=2)))
