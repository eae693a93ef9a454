"""How the tests are run: their tiers, the two runs of pytest, and the records of their time and memory."""
