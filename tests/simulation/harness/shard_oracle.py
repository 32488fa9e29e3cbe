"""The invariants of the two-phase commit, checked against the files on the shards' volumes."""

import io
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.layout import Layout, Range, Share, ranges_of
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.wire import held_from
from decoupled_diloco.storage.range_files import RangeFile, RangeFiles, apply_file, using
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.values.versions import Version
from tests.simulation.harness.lineages import Lineages, bits_of
from tests.simulation.harness.memory_volume import MemoryVolume


class ShardVolume:
    """A shard's volume, with what the oracle knows about it.

    Args:
        name: the shard's host name.
        files: the volume.

    Attributes:
        users: the synchronizer processes that have asked the shard for versions on this volume.
        committed: every (fragment, version) that the shard has confirmed as committed.
        verified: by fragment, the versions that the oracle has rebuilt since a file last changed.
    """

    def __init__(self, name: str, files: MemoryVolume) -> None:
        self.name = name
        self.files = files
        self.users: set[str] = set()
        self.committed: set[tuple[int, Version]] = set()
        self.verified: dict[int, set[Version]] = {}


class _KeptFiles(RangeFiles):
    """The files of a volume, or those that are sure to survive a power cut. It takes no lock."""

    def __init__(self, volume: MemoryVolume, *, only_synced: bool) -> None:
        root = volume.root
        self._contents = (
            volume.durable_files(root)
            if only_synced
            else {x.name: x.read_bytes() for x in root.iterdir()}
        )
        super().__init__(root, [root / name for name in self._contents])

    @contextmanager
    def reading(self, file: RangeFile) -> Iterator[io.BytesIO]:
        with using(file.name):
            yield io.BytesIO(self._contents[file.name])

    def rebuild(self, target: RangeFile) -> FragmentState:
        rebuilt = None
        for file in self.leading_to(target):
            with self.reading(file) as content:
                rebuilt = apply_file(file, content, rebuilt)
        return rebuilt.state


Volumes = Sequence[ShardVolume]
"""All volumes that one shard has had; it uses the last. The others are as they were when lost."""


class ShardOracle:
    """Checks that shards hold what their synchronizer relies on. A store without any passes.

    Args:
        layout: layout of the model.
        lineages: all persisted records, with the unsharded state of each version.
        are_synced: whether shards promise that their files survive a power cut.
    """

    def __init__(self, layout: Layout, lineages: Lineages, *, are_synced: bool) -> None:
        self._are_synced = are_synced
        self._layout = layout
        self._lineages = lineages
        self._shards: dict[str, Sequence[Volumes]] = {}

    def on_store_created(self, store_id: str, shards: Sequence[Volumes]) -> None:
        """Notes the shards of a synchronizer's store. They replace its earlier store, if any."""
        self._shards = {k: x for k, x in self._shards.items() if not x or x[0] is not shards[0]}
        self._shards[store_id] = shards

    def has_shards(self, store_id: str) -> bool:
        """Whether shards hold the fragments of a store."""
        return bool(self._shards[store_id])

    def check_logged(
        self, store_id: str, fragment: int, version: Version, state: FragmentState
    ) -> None:
        """Checks that every shard has made its range of a state durable, bit for bit."""
        for part, volumes in self._ranges(store_id, fragment):
            assert any(
                self._holds(x, self._share(store_id, part), fragment, version, state)
                for x in reversed(volumes)
            ), f"{volumes[-1].name} lacks version {version} of fragment {fragment}"

    def check_record(self, store_id: str) -> None:
        """Checks that the shards can rebuild a store's newest record."""
        for fragment, version, state in self._newest(store_id):
            self.check_logged(store_id, fragment, version, state)

    def on_file_changed(self, volume: ShardVolume, name: str) -> None:
        """Checks that writing or removing a file has not damaged the newest record."""
        if (file := RangeFile.parse(name)) is None:
            return
        volume.verified.pop(file.fragment, None)
        for store_id, shards in self._shards.items():
            if any(volume in volumes for volumes in shards):
                for fragment, version, state in self._newest(store_id):
                    if fragment == file.fragment:
                        self.check_logged(store_id, fragment, version, state)

    def on_loaded(self, volume: ShardVolume, order: pb.LoadVersions) -> None:
        """Notes that a shard confirms a command to make versions current."""
        if order.is_committed or order.is_recorded:
            volume.committed.update(held_from(order.versions, self._layout.num_fragments).items())

    def on_published(self, store_id: str, versions: Sequence[Version]) -> None:
        """Checks that every shard has finished the second phase."""
        for fragment, version in enumerate(versions):
            for _, volumes in self._ranges(store_id, fragment):
                is_committed = any((fragment, version) in x.committed for x in volumes)
                assert is_committed, f"{version} is published before {volumes[-1].name} serves it"

    def on_elected(self, store_id: str, process_id: str) -> None:
        """Checks that a new leader has not seen one of its shards lack its record."""
        lacking = [x.name for x in self.lacking(store_id) if process_id in x.users]
        assert not lacking, f"{process_id} is elected, although {lacking[0]} lacks its record"

    def lacking(self, store_id: str) -> list[ShardVolume]:
        """Returns the volumes in use that cannot rebuild a store's newest record."""
        found = (
            volumes[-1]
            for fragment, version, state in self._newest(store_id)
            for part, volumes in self._ranges(store_id, fragment)
            if len(volumes) > 1
            and not self._holds(volumes[-1], self._share(store_id, part), fragment, version, state)
        )
        return list(dict.fromkeys(found))

    def _newest(self, store_id: str) -> Iterator[tuple[int, Version, FragmentState]]:
        lineages = self._lineages
        if self._shards[store_id] and (tip := lineages.tips.get(store_id)) is not None:
            for fragment, version in enumerate(lineages.nodes[tip].record.versions):
                yield fragment, version, lineages.states[fragment, version]

    def _ranges(self, store_id: str, fragment: int) -> list[tuple[Range, Volumes]]:
        shards = self._shards[store_id]
        ranges = ranges_of(self._layout, fragment, len(shards)) if shards else ()
        return [(part, shards[part.shard]) for part in ranges]

    def _share(self, store_id: str, part: Range) -> Share:
        return Share(part.shard, len(self._shards[store_id]))

    def _holds(
        self,
        volume: ShardVolume,
        share: Share,
        fragment: int,
        version: Version,
        state: FragmentState,
    ) -> bool:
        """Returns whether a new process would rebuild its range of a state from a volume."""
        verified = volume.verified.setdefault(fragment, set())
        if version not in verified:
            file = RangeFile.of(share, fragment, version)
            part = share.range_of(self._layout, fragment)
            assert part is not None, "the shard holds a range of this fragment"
            try:
                rebuilt = _KeptFiles(volume.files, only_synced=self._are_synced).rebuild(file)
            except DilocoError:
                return False
            if bits_of(rebuilt) != bits_of(state.within(part.start, part.stop)):
                return False
            verified.add(version)
        return True
