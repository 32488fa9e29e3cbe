"""Records the random state from which a loader shuffles an epoch, and replays it after a restart.

A loader often shuffles with a global generator, which the script also uses, as for dropout. A
replay therefore sets such a generator only while the loader draws, and then puts its state back.
"""

import base64
import contextlib
import random
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import numpy as np
import torch

from learner_client.data.cursor import loader_parts

GLOBAL: Final = ("torch", "python", "numpy")
"""The names of the process's generators. A loader's own ones are numbered."""


class Generators:
    """The global random generators, and the ``torch.Generator`` objects of a loader's parts."""

    def __init__(self, loader: object) -> None:
        found = (getattr(part, "generator", None) for part in loader_parts(loader))
        own = list({id(x): x for x in found if isinstance(x, torch.Generator)}.values())
        self.own_seeds = [x.initial_seed() for x in own]
        self._torch = {"torch": torch.default_generator} | {str(i): x for i, x in enumerate(own)}

    def states(self) -> dict[str, bytes]:
        """Returns each generator's state, without the normal deviate that it may have cached."""
        numpy: Any = np.random.get_state(legacy=False)["state"]
        states = {name: x.get_state().numpy().tobytes() for name, x in self._torch.items()}
        # Python's state is (format version, Mersenne Twister words, cached deviate).
        states["python"] = np.array(random.getstate()[1], np.uint32).tobytes()
        if "key" in numpy and "pos" in numpy:  # A script may install another kind of generator.
            states["numpy"] = np.append(numpy["key"], np.uint32(numpy["pos"])).tobytes()
        return states

    def seed(self, seed: int) -> None:
        """Seeds all of them."""
        random.seed(seed)
        np.random.seed(seed)
        for number, generator in enumerate(self._torch.values()):
            generator.manual_seed(hash((seed, number)))

    def load(self, states: Mapping[str, bytes]) -> None:
        """Sets some generators to a result of `states`."""
        for name, state in states.items():
            words = np.frombuffer(state, np.uint8 if name in self._torch else np.uint32)
            if name == "python":
                version, _, cached_deviate = random.getstate()
                random.setstate((version, tuple(words.tolist()), cached_deviate))
            elif name == "numpy":
                now: Any = np.random.get_state(legacy=False)
                np.random.set_state(now | {"state": {"key": words[:-1], "pos": int(words[-1])}})
            elif name in self._torch:
                self._torch[name].set_state(torch.from_numpy(words.copy()))

    @contextlib.contextmanager
    def preserve_global(self) -> Iterator[Callable[[], bool]]:
        """Restores the global generators after the block. Yields a check for draws from them."""
        before = {name: x for name, x in self.states().items() if name in GLOBAL}
        try:
            yield lambda: not before.items() <= self.states().items()
        finally:
            self.load(before)


class Draws:
    """The generators that a loader draws from when it begins one epoch.

    Args:
        known: the `states` of an earlier process, from which the loader is to draw instead.

    Attributes:
        states: each used generator's state before its first draw, in base64.
    """

    def __init__(self, generators: Generators, known: Mapping[str, str]) -> None:
        self._generators = generators
        self._replayed = {name: base64.b64decode(text) for name, text in known.items()}
        self.states: dict[str, str] = {}

    @contextlib.contextmanager
    def record(self) -> Iterator[None]:
        """Adds each generator that the block draws from to `states`, unless it is there already.

        The block draws from the ``known`` states, if there are any. Afterwards, global generators
        return to the script's state, while the loader's own ones go on from the replay.
        """
        at_entry = self._generators.states()
        replayed = {name: x for name, x in self._replayed.items() if name not in self.states}
        self._generators.load(replayed)
        try:
            yield
        finally:
            before = at_entry | replayed
            after = self._generators.states()
            for name in after.keys() - self.states.keys():
                if after[name] != before[name]:
                    self.states[name] = base64.b64encode(before[name]).decode()
            self._generators.load({name: at_entry[name] for name in replayed if name in GLOBAL})
