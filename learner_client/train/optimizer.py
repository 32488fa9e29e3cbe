"""The inner optimizer, AdamW or Muon with AdamW, and its learning rate at each global step."""

import inspect
import math
from dataclasses import replace
from typing import Any

import torch
from torch import nn
from torch.optim import AdamW, Optimizer

from decoupled_diloco.settings import RunSettings
from learner_client.model.devices import has_streams
from learner_client.train.device import compute_precision
from learner_client.train.hf_model import HFModel
from learner_client.train.model import Attention, Expert, Model, SwiGLU, token_loss
from learner_client.train.settings import TrainSettings


def learning_rate_at(global_step: float, settings: TrainSettings) -> float:
    """Returns the learning rate: linear warm-up, then cosine decay to a share of the peak.

    The clock is the latest known global step, interpolated by local steps. Learners therefore stay
    in phase, and one that joins late does not warm up again.

    Beyond ``total_global_steps``, the schedule stays at its end.
    """
    if global_step < settings.warmup_steps:
        return settings.learning_rate * (global_step + 1.0) / (settings.warmup_steps + 1.0)
    decay_steps = settings.total_global_steps - settings.warmup_steps
    progress = min((global_step - settings.warmup_steps) / decay_steps, 1.0)
    cosine = 0.5 * (1.0 + math.cos(math.pi * progress))
    floor = settings.min_learning_rate_ratio
    return settings.learning_rate * (floor + (1.0 - floor) * cosine)


class RunSchedule:
    """`learning_rate_at` for a position in a run, or in a branch with a schedule of its own.

    The length in ``settings`` counts the parent's steps. ``branch_step`` is 0 in a run that is no
    branch.
    """

    def __init__(self, settings: TrainSettings, run: RunSettings, branch_step: int = 0) -> None:
        self._first = branch_step if run.branch_schedule == "own" else 0
        self._settings = settings
        # A length that does not reach beyond the parent's steps can only be the branch's own.
        if self._first and (length := settings.total_global_steps - self._first) > 0:
            warmup = settings.warmup_steps if settings.warmup_steps <= length / 2 else length // 10
            self._settings = replace(settings, total_global_steps=length, warmup_steps=warmup)

    def rate_at(self, global_step: float, progress: float | None) -> float:
        """Returns the rate. The learner's ``progress`` is given in a run with ``total_tokens``."""
        if progress is None:
            return learning_rate_at(max(global_step - self._first, 0), self._settings)
        return learning_rate_at(progress * self._settings.total_global_steps, self._settings)


class UncompiledAdamW(AdamW):
    """AdamW, bit for bit, without the ``torch.compile`` wrappers.

    The first call of a wrapped method imports the compiler, which would take half of a learner's
    start-up time. This class calls the unwrapped methods.
    """

    add_param_group = inspect.unwrap(AdamW.add_param_group)
    zero_grad = inspect.unwrap(AdamW.zero_grad)
    step = torch.no_grad()(inspect.unwrap(AdamW.step))


class MuonWithAdamW(Optimizer):
    """PyTorch's Muon for the groups with ``use_muon`` and its AdamW for the others, as one.

    All state is here, so that checkpoints, snapshots and peers see an ordinary optimizer.
    """

    def step(self) -> None:  # type: ignore[override]
        """One step of every group."""
        for group in self.param_groups:
            kind = torch.optim.Muon if group.get("use_muon") else UncompiledAdamW
            part: Optimizer = kind([dict(group)])
            part.state = self.state
            part.step()


def build_optimizer(model: nn.Module, settings: TrainSettings) -> Optimizer:
    """Builds the optimizer of the model's trainable parameters; 1-d tensors (norms) do not decay.

    Muon takes the matrices of attention, feed-forward layers and experts. Its updates are scaled
    to the size of AdamW's (arXiv 2502.16982), so that both share learning rate and weight decay.
    """
    hidden = _muon_parameters(model) if settings.inner_optimizer == "muon" else []
    taken = set(hidden)
    rest = [x for x in model.parameters() if x.requires_grad and x not in taken]
    groups: list[dict[str, Any]] = [
        {"params": [x for x in rest if x.dim() > 1]},
        {"params": [x for x in rest if x.dim() <= 1], "weight_decay": 0.0},
        {
            "params": hidden,
            "use_muon": True,
            "adjust_lr_fn": "match_rms_adamw",
            "momentum": settings.muon_momentum,
        },
    ]
    groups = [group for group in groups if group["params"]]
    defaults: dict[str, Any] = {
        "lr": settings.learning_rate,
        "weight_decay": settings.weight_decay,
        "betas": (settings.beta1, settings.beta2),
        "fused": True,
    }
    return MuonWithAdamW(groups, defaults) if hidden else UncompiledAdamW(groups, **defaults)


def _muon_parameters(model: nn.Module) -> list[nn.Parameter]:
    if isinstance(model, HFModel):
        return model.hidden_matrices()
    layers = [x for x in model.modules() if isinstance(x, Attention | SwiGLU | Expert)]
    return [x for layer in layers for x in layer.parameters() if x.requires_grad]


def set_learning_rate(optimizer: Optimizer, learning_rate: float) -> None:
    """Sets the learning rate of every group, from the next step on."""
    for group in optimizer.param_groups:
        group["lr"] = learning_rate


def inner_step(
    model: Model,
    optimizer: Optimizer,
    batch: tuple[torch.Tensor, torch.Tensor],
    learning_rate: float,
    settings: TrainSettings,
) -> tuple[float | torch.Tensor, bool | torch.Tensor]:
    """One inner step on inputs and targets (see ``data.batch_of``) on the model's device.

    The load of experts is balanced within this batch, never across learners (paper section 5.5).

    Returns:
        The loss in nats per token, without the load-balancing loss, and whether the step was taken.
        It is skipped if the gradient is not finite. With AdamW on a GPU, both are tensors there.
    """
    inputs, targets = batch
    set_learning_rate(optimizer, learning_rate)
    balance_losses: list[torch.Tensor] = []
    with compute_precision(settings.precision, inputs.device):
        objective = loss = token_loss(model, inputs, targets, balance_losses)
    if balance_losses:
        objective = loss + settings.load_balancing_weight * torch.stack(balance_losses).mean()
    optimizer.zero_grad(set_to_none=True)
    objective.backward()  # type: ignore[no-untyped-call]
    norm = torch.nn.utils.clip_grad_norm_(model.parameters(), settings.gradient_clip or math.inf)
    if has_streams(norm.device) and isinstance(optimizer, UncompiledAdamW):
        # As under a GradScaler, the fused kernel skips the step, so the host need not wait.
        is_taken = norm.isfinite()
        vars(optimizer)["found_inf"] = (~is_taken).float()
        optimizer.step()
        return loss.detach(), is_taken
    is_finite = bool(torch.isfinite(norm))
    if is_finite:
        optimizer.step()
    return float(loss.detach()), is_finite
