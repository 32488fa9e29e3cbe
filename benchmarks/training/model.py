"""The model as the fused step trains it and as torch sees it, and its held-out loss."""

from pathlib import Path

import torch
from torch import Tensor, nn

from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.training.plan import MODEL, Row
from decoupled_diloco.v1.trace_pb2 import ShardPlace, TraceEntry
from learner_client.train.evaluate import evaluate


class Replica:
    """One learner's model, optimizer and data.

    Attributes:
        trainee: takes the inner steps.
        module: the shipped model, with parameters that share the trainee's memory.
    """

    def __init__(self, row: Row, data: Path, learner: int) -> None:
        setup = row.setup(data, row.batch(learner))
        self.trainee = FusedTrainee(setup)
        self.module = setup.build_model()
        parts = self.trainee.weights.split([x.num_elements for x in self.trainee.tensors])
        for parameter, part in zip(self.module.parameters(), parts, strict=True):
            parameter.data = torch.from_numpy(part.numpy()).view_as(parameter)
        self._learner = learner
        self.seek(0)

    def seek(self, position: int) -> None:
        """Continues with this batch of the learner's shard."""
        self.trainee.follow(TraceEntry(shard=ShardPlace(shard=self._learner, position=position)))


def held_out_loss(row: Row, data: Path, weights: Tensor) -> float:
    """Evaluates fp32 [n] on all held-out text, in nats per byte."""
    setup = row.setup(data, 1)
    length = MODEL.sequence_length
    model = setup.build_model()
    text = setup.corpus.held_out
    nn.utils.vector_to_parameters(weights, model.parameters())
    result = evaluate(model, text, sequence_length=length, max_tokens=len(text), batch_size=128)
    return round(result.loss, 4)
