"""The positions at which a source holds the samples that were appended to it.

All positions that learners had leased keep their samples. In the first epoch, the new samples are
spread evenly among the samples that are still unread. In a later epoch they come first, because all
others would be repeats. Each further epoch shuffles all samples together.

Stored runs count these positions, so the rule never changes.
"""

from dataclasses import replace

from decoupled_diloco.values.data_sources import DataSource


class LastGrowth:
    """The latest growth of a source that has grown.

    Attributes:
        before: the source until then.
        num_new: the samples that were appended.
        epoch: the epoch that they lengthen.
        mixed: the positions among which they lie.
        end: the position after that epoch.
    """

    def __init__(self, source: DataSource) -> None:
        start, old_length = source.growth[-1]
        self.before = replace(source, length=old_length, growth=source.growth[:-1])
        self.num_new = source.length - old_length
        self.epoch, self.end = source.find_epoch(start)
        self.mixed = range(start, start + self.num_new if self.epoch else self.end)

    def count_new(self, position: int) -> int:
        """Returns the number of new samples before a position."""
        span = len(self.mixed)
        return min(max(position - self.mixed.start, 0), span) * self.num_new // span

    def count_old(self, position: int) -> int:
        """Returns the number of other samples before a position: its position in `before`."""
        return position - self.count_new(position)

    def locate_new(self, number: int) -> int:
        """Returns the position of a new sample, counted from 0 in their order."""
        return self.mixed.start + ((number + 1) * len(self.mixed) - 1) // self.num_new
