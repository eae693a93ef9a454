"""Which node owns a WireGuard key or an address."""

from ipaddress import IPv4Address

import pytest

from juneau.model.wireguard_claims import Claim, Peer, TurnChooser, in_force, parse, peers_of

KEY = "A" * 42 + "E="
ONE, TWO, THREE, EGRESS = (IPv4Address(f"192.0.2.{number}") for number in (1, 2, 3, 50))
HELD = frozenset([EGRESS])


def test_a_claim_is_read_back():
    claim = Claim(7, KEY, ONE, HELD)
    assert claim.annotation == f"{KEY} 7 192.0.2.50"
    assert parse(claim.annotation, "192.0.2.1") == claim
    assert parse(claim.annotation, "") is None


@pytest.mark.parametrize(
    "text", ["", KEY, f"{KEY} -1", f"{KEY} 1\n", f"{KEY} 1 0.0.0.0/0", f"{KEY} 1 1.2", "A" * 42 + "B= 1"]
)
def test_junk_is_no_claim(text):
    assert parse(text, "192.0.2.1") is None


def test_only_egress_addresses_can_be_held_and_every_turn_can_be_beaten():
    claims = {"a": Claim(1000, "a", ONE, HELD | {THREE}), "b": Claim(1001, "b", TWO)}
    assert in_force(claims, HELD, now=1000) == {"a": Claim(1000, "a", ONE, HELD)}
    assert in_force(claims, HELD, now=1001).keys() == {"a", "b"}


def test_the_highest_turn_gets_an_address_unless_the_node_has_it_itself():
    others = [Claim(1, "old holder", THREE, HELD), Claim(2, "live", TWO, HELD), Claim(1, "dead", TWO)]
    assert peers_of(Claim(0, "own", ONE), others) == {
        "live": Peer(TWO, {TWO, EGRESS}),
        "old holder": Peer(THREE, {THREE}),
    }
    assert peers_of(Claim(0, "own", THREE, HELD), others) == {"live": Peer(TWO, {TWO})}


def test_a_contest_with_a_live_holder_backs_off_but_a_failover_does_not_wait():
    chooser = TurnChooser()
    own = Claim(0, "own", ONE, HELD)
    raised_at = []
    for now in range(100):
        rival = Claim(own.turn + 1, "rival", TWO, HELD)
        own = chooser.choose(own, [rival], now)
        if own.turn > rival.turn:
            raised_at.append(now)
    assert raised_at == [0, 1, 3, 7, 15, 31, 61, 91]
    assert chooser.retry_at == 121

    chooser.choose(own._replace(held=frozenset()), [rival], 100)
    assert chooser.choose(own, [rival], 101).turn == rival.turn + 1
