"""The published tables are those that the experiments wrote."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from benchmarks.harness.output import PLACES

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("kind", PLACES)
def test_the_results_are_those_that_the_experiments_wrote(kind):
    folder, shown_in = PLACES[kind]
    document = (ROOT / shown_in).read_text(encoding="utf-8")
    written = {x.stem: x for x in (ROOT / folder).glob("*.md")}
    assert set(re.findall(rf"<!-- make {kind}-(\S+) -->", document)) == set(written) != set()
    for name, path in written.items():
        assert path.read_text(encoding="utf-8") in document, name
