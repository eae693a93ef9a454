"""Loss recovery: SACK scoreboard, RACK, PRR."""

from juneau.deprecated import forward

forward(globals())
