"""The other half of the simulation's seeds, in a file of its own for a second test worker."""

import pytest

from tests.simulation.simulation_seeds import NUM_BLOCKS, check_block


@pytest.mark.release
@pytest.mark.parametrize("block", range(1, NUM_BLOCKS, 2))
def test_no_invariant_is_broken_in_odd_blocks(block: int) -> None:
    check_block(block)
