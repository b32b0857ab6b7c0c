"""Run the state machines with their usual examples, or with those of the seed in STATEFUL_SEED."""

import os

import hypothesis
from hypothesis import stateful

SEED = os.environ.get("STATEFUL_SEED")


def run_state_machine_as_test(create_machine, *, settings):
    if SEED:
        create_machine = hypothesis.seed(SEED)(create_machine)
    stateful.run_state_machine_as_test(create_machine, settings=settings)
