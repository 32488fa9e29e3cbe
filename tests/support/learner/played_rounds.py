"""Plays single rounds between a scripted synchronizer and a real learner."""

import torch

from benchmarks.harness.polling import until
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from tests.support.learner.learner_kit import NAME, train


class Run:
    """A learner that has taken one step, and whose rounds a test plays one by one."""

    def __init__(self, service, model, learner):
        self.service, self.model, self.learner = service, model, learner
        self.step()

    def step(self, amount=0.25):
        train(self.model, amount)
        self.learner.step(num_tokens=7)

    async def pull(self, global_step):
        """Returns the push for a round, once the learner has its answer."""
        before = sum(self.learner.status.pushes.values())
        self.service.pull(NAME, global_step, global_step % 4)
        await until(lambda: sum(self.learner.status.pushes.values()) > before)
        return self.service.pushes[-1] if self.service.pushes else None

    async def publish(self, global_step):
        before, p = self.learner.status.num_updates, global_step % 4
        delta = torch.randn_like(self.service.published[p][1]) / 8
        published = self.service.publish(p, global_step, delta)
        await until(lambda: self.learner.status.num_updates > before)
        return published

    async def schedule(self, global_step, *due, overwrites=False):
        schedule = pb.Schedule(global_step=global_step, due_fragments=due, overwrites=overwrites)
        self.service.send_to(NAME, schedule=schedule)
        await until(lambda: self.learner._session.exchange.core.due.now() == due)
