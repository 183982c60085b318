"""The seeds of the simulation in ``product`` reach the rare paths often enough."""

from collections import Counter

import pytest

from .product.marks import RARE_SEEDS, too_rare
from .product.plan import Plan
from .test_product import runner  # noqa: F401  a fixture

# ruff: noqa: F811


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_rare_paths_act(runner):
    """Each acts in one seed of 20. If the first seeds miss one by chance, further ones must make up for that.

    Clusters of more than three hosts take too long, so their seeds count as if no path had acted.
    """
    seen = Counter()
    for seed in (seed for seed in range(3 * RARE_SEEDS) if len(Plan.draw(seed).hosts) <= 3):
        outcome = runner.run(Plan.draw(seed))
        assert not outcome.failure, outcome.report()
        seen.update(outcome.marks.keys())
        if not too_rare(seen, RARE_SEEDS * (seed // RARE_SEEDS + 1)):
            return
    pytest.fail(f"too rare: {too_rare(seen, 3 * RARE_SEEDS)}")
