"""Decides when a script may replace the shuffle seed that the run has recorded for its data.

All learners must follow one seed, so the first seed normally stays. After a restore or a branch,
however, an operator may change the seed to get other batches. A source without a name is then
*open*: the leader withholds its seed, and adopts the first seed that a script declares.

That would be wrong if the sites have always had different seeds, because the order would change
with the site that happens to start first. So a source opens only if its scripts have agreed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from decoupled_diloco.values.data_sources import DataSource, is_nameless
from synchronizer_server.core.data.records import LeaseWish


class Seeds:
    """Tracks which sources have scripts that agree on the seed, and which are open.

    Attributes:
        agree: by source name, whether every script has given the recorded seed. A source is
            missing if it has a name of its own, or if no learner has stated its script's seed.
    """

    def __init__(self, agree: Mapping[str, bool]) -> None:
        self.agree = dict(agree)
        self._open: set[str] = set()

    def reopen(self) -> None:
        """Opens the sources whose scripts have agreed. No learner may have joined yet."""
        self._open = {name for name, agrees in self.agree.items() if agrees}

    def announce(self, recorded: DataSource) -> DataSource:
        """Returns a source as learners see it. Without a seed, they ask before they shuffle."""
        return replace(recorded, seed="") if recorded.name in self._open else recorded

    def choose(self, recorded: DataSource, declared: DataSource) -> str:
        """Returns the seed that a source has after a learner's declaration, which closes it."""
        if declared.length != recorded.length or not declared.seed:
            return recorded.seed
        if declared.given_name:  # Data with a name keeps its order.
            self.forget(recorded.name)
        seed = self.announce(recorded).seed or declared.seed
        self._open.discard(recorded.name)
        return seed

    def before_wish(self, wish: LeaseWish) -> None:
        """Closes a source if a learner already shuffles it by a seed that is not its script's."""
        if wish.source.seed and not wish.script_seed:
            self._open.discard(wish.source.name)

    def after_wish(self, wish: LeaseWish, recorded: DataSource) -> None:
        """Notes whether a script has given the seed that the run follows."""
        name = recorded.name
        may_open = is_nameless(name) and not recorded.given_name
        if wish.script_seed and wish.source.length == recorded.length and may_open:
            self.agree[name] = self.agree.get(name, True) and wish.script_seed == recorded.seed

    def forget(self, name: str) -> None:
        """Drops what is known of a source that begins anew."""
        self.agree.pop(name, None)
        self._open.discard(name)
