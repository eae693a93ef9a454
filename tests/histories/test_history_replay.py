"""What a failure prints can be replayed."""

import pytest

from tests.histories import steps


def test_the_printed_steps_are_those_that_had_an_effect_up_to_the_finding():
    deleted = []

    def delete(kind, name):
        if name == "in-use":
            raise steps.Skipped
        deleted.append(name)

    def check():
        raise steps.Finding

    actions = {"delete": delete, "check": check}
    drawn = [["delete", "Vpc", "in-use"], ["delete", "Vpc", "red"], ["check"], ["delete", "Vpc", "blue"]]
    played = []
    with pytest.raises(steps.Finding):
        steps.play(drawn, actions, played)
    printed = steps.to_text(played)
    assert printed == '["delete", "Vpc", "red"]\n["check"]\n'

    with pytest.raises(steps.Finding):
        steps.play(steps.from_text(printed), actions, [])
    assert deleted == ["red", "red"]


def test_a_step_can_be_commented_out():
    assert steps.from_text('# ["pause", "one"]\r\n\r\n["check"]') == [["check"]]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('["pause"]', r"line 2: pause takes \(node\)"),
        ('["reboot", "one"]', "line 2: not a list that begins with one of put, "),
        ("check", "line 2: Expecting value"),
    ],
)
def test_a_wrong_line_is_named(line, message):
    with pytest.raises(ValueError, match=message):
        steps.from_text(f'["wait"]\n{line}\n')
