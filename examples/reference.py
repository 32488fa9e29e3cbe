"""Decoupled DiLoCo (arXiv 2604.21428) in plain PyTorch, in one process and on a simulated clock.

    python examples/reference.py

Four learners of unequal speed train a small language model, and one of them is away for a while.
The file imports nothing of this project, whose tests require real fleets to end with the same
weights. It leaves out compression, recovery and snapshots. docs/architecture.md leads from each
step to the code that ships.
"""

import copy
import statistics
from collections import deque
from collections.abc import Iterator
from pydoc_data.topics import topics
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

OVERLAP = 2  # The paper's tau: the inner steps that a round may take.
GAMMA = 0.9  # The share of a round's spare time that it waits for more learners.
EMBEDDINGS = 0  # The index of their fragment.


def split(model: nn.Module, num_fragments: int) -> list[list[Tensor]]:
    """Appendix C: embeddings form one fragment, and every other tensor joins the smallest one."""
    embeddings = [x.weight for x in model.modules() if isinstance(x, nn.Embedding)]
    others = [x for x in model.parameters() if not any(x is y for y in embeddings)]
    fragments: list[list[Tensor]] = [[] for _ in range(num_fragments - 1)]
    for tensor in sorted(others, key=torch.numel, reverse=True):
        smallest = min(fragments, key=lambda fragment: sum(x.numel() for x in fragment))
        smallest.append(tensor)
    return [embeddings, *fragments]


def weight(tokens: int, steps: int) -> float:
    """Section 3.2: the quantity of a learner's work, times its quality."""
    return tokens * (tokens / steps)


def average(values: list[Tensor], weights: list[float]) -> Tensor:
    """Returns the weighted mean of tensors of one shape."""
    return sum(w * x for w, x in zip(weights, values, strict=True)) / sum(weights)


def unit(x: Tensor) -> Tensor:
    """Returns the direction of a tensor, or zeros if it has none."""
    return x / x.norm() if x.any() else x


def rda(gradients: list[Tensor], weights: list[float]) -> Tensor:
    """Appendix D.2: radial-directional averaging.

    Outer gradients are nearly orthogonal, so their plain average shrinks as learners are added.
    Averaging lengths and directions separately keeps the length of a single one.
    """
    length = average([x.norm() for x in gradients], weights)
    direction = average([unit(x) for x in gradients], weights)
    return length * unit(direction)


class Update(NamedTuple):
    """The new values of a fragment, on their way to a learner."""

    arrives_at: float
    fragment: int
    values: list[Tensor]


class Learner:
    """Algorithm 1: trains its own copy of the model, and never waits.

    Args:
        model: maps inputs to logits of shape (batch, vocabulary).
        optimizer: the inner optimizer. No update touches its state.
        batches: this learner's inputs, with targets of shape (batch,).
        num_fragments: the paper's P.
        step_s: the duration of an inner step, in simulated seconds.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        batches: Iterator[tuple[Tensor, Tensor]],
        num_fragments: int,
        step_s: float,
    ) -> None:
        self.model = model
        self.optimizer = optimizer
        self.batches = batches
        self.fragments = split(model, num_fragments)
        self.steps = [0] * num_fragments  # Both count from each fragment's last update.
        self.tokens = [0] * num_fragments
        self.inbox: deque[Update] = deque()
        self.step_s = step_s
        self.step_ends_at = step_s

    def step(self) -> None:
        """Takes an inner step, and then overwrites the fragments whose updates have arrived."""
        inputs, targets = next(self.batches)
        self.optimizer.zero_grad()
        F.cross_entropy(self.model(inputs), targets).backward()
        self.optimizer.step()
        self.steps = [count + 1 for count in self.steps]
        self.tokens = [count + len(targets) for count in self.tokens]

        while self.inbox and self.inbox[0].arrives_at <= self.step_ends_at:
            _, p, values = self.inbox.popleft()
            for tensor, value in zip(self.fragments[p], values, strict=True):
                tensor.detach().copy_(value)
            self.steps[p] = self.tokens[p] = 0
        self.step_ends_at += self.step_s


class Synchronizer:
    """Algorithm 2, with H = P: each global step merges one fragment from the available learners.

    Args:
        model: the shared model, with the same initial weights as the learners.
        learners: the paper's M learners.
        quorum: the paper's K, from 1 to M.
        sync_s: simulated seconds from a pull until the learners have its update.
    """

    def __init__(
        self, model: nn.Module, learners: list[Learner], quorum: int, sync_s: float
    ) -> None:
        self.fragments = split(model, len(learners[0].fragments))
        # The paper does not give these two values.
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.4, momentum=0.7, nesterov=True)
        self.learners = learners
        self.quorum = quorum
        self.sync_s = sync_s
        self.now = 0.0

    def step(self, t: int) -> list[Learner]:
        """Takes global step t, which counts from 1, and returns the learners that it merged."""
        p = t % len(self.fragments)
        members = self.collect(p)
        weights = [weight(x.tokens[p], x.steps[p]) for x in members]
        merge = average if p == EMBEDDINGS else rda

        self.optimizer.zero_grad()  # The other fragments get no gradient, so they stay as they are.
        for i, shared in enumerate(self.fragments[p]):
            outer_gradients = [(shared - x.fragments[p][i]).detach() for x in members]
            shared.grad = merge(outer_gradients, weights)
        self.optimizer.step()

        update = Update(self.now + self.sync_s, p, [x.detach().clone() for x in self.fragments[p]])
        for learner in self.learners:  # An absent one loses its work on this fragment.
            learner.inbox.append(update)
        return members

    def collect(self, p: int) -> list[Learner]:
        """Lets the learners train until a quorum has reported, and then for the grace window."""
        opened_at = self.now
        closes_at = torch.inf
        reported: set[Learner] = set()
        while len(reported) < len(self.learners):
            learner = min(self.learners, key=lambda x: x.step_ends_at)
            self.now = min(learner.step_ends_at, closes_at)
            if learner.step_ends_at > closes_at:
                break
            learner.step()
            reported = {x for x in (*reported, learner) if x.steps[p] > 0}
            if len(reported) < self.quorum:
                closes_at = torch.inf
            elif closes_at == torch.inf:
                closes_at = self.now + self.grace_s(quorum_s=self.now - opened_at)
        return [x for x in self.learners if x in reported]

    def grace_s(self, quorum_s: float) -> float:
        """Equation 3: waits only for time that the overlap hides, and for one step at most."""
        step_s = statistics.median(x.step_s for x in self.learners)
        slack_s = OVERLAP * step_s - (quorum_s + self.sync_s)
        return min(max(GAMMA * slack_s, 0.0), step_s)


def batches_of(windows: Tensor, size: int, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Draws from windows of shape (count, length). The target is the last token of each."""
    generator = torch.Generator().manual_seed(seed)
    while True:
        batch = windows[torch.randint(len(windows), (size,), generator=generator)]
        yield batch[:, :-1], batch[:, -1]


def main() -> None:
    """Learns to predict each byte of Python's help from the eight before it."""
    torch.manual_seed(0)
    windows = torch.tensor(list("".join(topics.values()).encode())).unfold(0, 9, 9)
    held_out, training = windows[-2000:], windows[:-2000]
    model = nn.Sequential(
        nn.Embedding(256, 16), nn.Flatten(), nn.Linear(128, 64), nn.GELU(), nn.Linear(64, 256)
    )
    learners = []
    for m, step_s in enumerate([1.0, 1.0, 1.1, 1.3]):
        local = copy.deepcopy(model)
        optimizer = torch.optim.AdamW(local.parameters(), lr=1e-2)
        batches = batches_of(training[m::4], size=64, seed=m)
        learners.append(Learner(local, optimizer, batches, num_fragments=4, step_s=step_s))
    synchronizer = Synchronizer(model, learners, quorum=1, sync_s=0.5)

    for t in range(1, 121):
        if t == 45:
            print("learner 0 stalls for 40 seconds")
            learners[0].step_ends_at += 40
        members = synchronizer.step(t)
        if t % 10 == 0:
            loss = F.cross_entropy(model(held_out[:, :-1]), held_out[:, -1]).item()
            print(f"step {t:3}: loss {loss:.2f}, merged {[learners.index(x) for x in members]}")


if __name__ == "__main__":
    main()
