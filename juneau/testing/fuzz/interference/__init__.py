"""How a second client changes the replies to the first: from another VPC, or with a simultaneous message.

Start reading at `others`, which says what the second client can do. `cases` chooses among that, `run`
performs it, and `checks` compares the replies. See docs/decisions/0097-fuzzing-tenants.md.
"""
