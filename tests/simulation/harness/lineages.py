"""Every round record that any store has persisted, with the record that each one follows."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from decoupled_diloco.outer import FragmentState
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.records import RoundRecord

Key = tuple[int, int]
"""The term and global step of a record."""


class Stretch(NamedTuple):
    """The inner steps ``first + 1`` to ``last`` of one learner's model, on one fragment."""

    model: int
    fragment: int
    first: int
    last: int


def bits_of(state: FragmentState) -> bytes:
    """Returns the bytes of all vectors of a fragment."""
    return b"".join(vector.tobytes() for vector in state.all_named().values())


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """A record, the record before it, and the inner steps that it merged."""

    record: RoundRecord
    parent: Key | None
    stretches: tuple[Stretch, ...]


class Lineages:
    """The tree of all records.

    Attributes:
        nodes: the records.
        tips: the newest record of each store, by store id.
        states: the tensors of each fragment at each of its versions.
    """

    def __init__(self) -> None:
        self.nodes: dict[Key, Node] = {}
        self.tips: dict[str, Key] = {}
        self.states: dict[tuple[int, Version], FragmentState] = {}

    def add(self, store_id: str, record: RoundRecord, stretches: tuple[Stretch, ...]) -> None:
        """Appends a leader's new record to the newest record of its store."""
        key = (record.term, record.global_step)
        parent = self.tips.get(store_id)
        assert key not in self.nodes, f"two records have term and global step {key}"
        if parent is None:
            assert record.global_step == 0, "a lineage begins with the seed"
        else:
            steps = 0 if record.fragment is None else 1
            assert record.global_step == parent[1] + steps, f"{key} does not follow {parent}"
            assert record.term >= parent[0], f"{key} follows {parent}"
        self.nodes[key] = Node(record=record, parent=parent, stretches=stretches)
        self.tips[store_id] = key

    def install(self, store_id: str, record: RoundRecord) -> None:
        """Notes that a standby has persisted a leader's record."""
        key = (record.term, record.global_step)
        known = self.nodes.get(key)
        assert known is not None, f"{store_id} installs {key}, which no leader persisted"
        assert known.record == record, f"{store_id} installs a different {key}"
        if key > self.tips.get(store_id, (0, -1)):
            self.tips[store_id] = key

    def ancestry(self, key: Key | None) -> Iterator[tuple[Key, Node]]:
        """Yields a record and all before it, newest first."""
        while key is not None:
            node = self.nodes[key]
            yield key, node
            key = node.parent

    def versions_up_to(self, tip: Key | None) -> set[tuple[int, Version]]:
        """Returns every (fragment, version) of a record and of those before it."""
        return {x for _, node in self.ancestry(tip) for x in enumerate(node.record.versions)}

    def leads_to(self, key: Key, tip: Key | None) -> bool:
        """Returns whether a record is ``tip`` or one of its ancestors."""
        return any(key == other for other, _ in self.ancestry(tip))

    def check_states(
        self, versions: tuple[Version, ...], states: Mapping[int, FragmentState]
    ) -> None:
        """Checks that the states of some fragments equal those of their versions, bit for bit."""
        for fragment, state in states.items():
            version = versions[fragment]
            expected = self.states[fragment, version]
            if not len(state.published):  # see `without_values`
                is_equal = state.digest() == expected.digest()
            else:
                is_equal = bits_of(state) == bits_of(expected)
            assert is_equal, f"fragment {fragment} is not {version}"

    def merged_steps(self, tip: Key | None) -> dict[tuple[int, int], set[int]]:
        """Returns the inner steps up to ``tip`` by model and fragment. None may be merged twice."""
        merged: dict[tuple[int, int], set[int]] = {}
        for key, node in self.ancestry(tip):
            for stretch in node.stretches:
                known = merged.setdefault((stretch.model, stretch.fragment), set())
                steps = set(range(stretch.first + 1, stretch.last + 1))
                assert not known & steps, f"steps {known & steps} of {key} are merged again later"
                known |= steps
        return merged
