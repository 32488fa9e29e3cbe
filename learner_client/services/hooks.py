"""Hooks the script's optimizer, so that each of its steps ends an inner step."""

import sys
from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from decoupled_diloco.errors import conflict, invalid
from learner_client.model.inner_state import InnerState, OptimizerState
from learner_client.model.optimizers import hookable_layers
from learner_client.model.weight_copies import WeightCopiesAdapter


def uncompiled(hook: Callable[..., None]) -> Callable[..., None]:
    """Keeps ``torch.compile`` from tracing an optimizer's hook.

    Importing the compiler takes seconds, so this never does it. Creating one of torch's optimizers
    imports it anyway. The built-in trainer avoids that import, and compiles nothing.
    """
    disable: Callable[..., Callable[..., None]] = torch.compiler.disable
    return disable(hook) if "torch._dynamo" in sys.modules else hook


class StepHooks:
    """Ends an inner step whenever the last of the optimizers has stepped.

    Attributes:
        inner_state: the given state, or else that of the hooked optimizers, if there are any.
        optimizers: the hooked ones, or else those of the given state, if it shows them.
        weight_copies: the given adapter, or else that of the optimizers' state.

    Raises:
        UsageError: ``CONFIG_CONFLICT`` for conflicting ``Learner`` arguments, and the errors of
            ``OptimizerState``.
    """

    def __init__(
        self,
        model: object,
        optimizer: Optimizer | Sequence[Optimizer] | None,
        tokens_per_step: int | Callable[[], int | Tensor] | None,
        inner_state: InnerState | None,
        weight_copies: WeightCopiesAdapter | None,
    ) -> None:
        if (optimizer is None) != (tokens_per_step is None):
            raise conflict(
                "give optimizer and tokens_per_step together, since merges are weighted by tokens; "
                "or neither, and call learner.step(num_tokens=...) after each optimizer step"
            )
        self._hooked: OptimizerState | None = None
        if optimizer is not None:
            if not isinstance(model, nn.Module):
                raise conflict("optimizers are hooked for an nn.Module only; call learner.step")
            self._hooked = OptimizerState(model, optimizer, weight_copies=weight_copies)
            last = self._hooked.optimizers[-1]
            self._layers = hookable_layers(last)
            if not self._layers:
                raise conflict(
                    f"{type(last).__name__} runs no step hooks; leave out optimizer and "
                    "tokens_per_step, pass inner_state=OptimizerState(model, optimizer), and call "
                    "learner.step(num_tokens=...) after each optimizer step"
                )
        self.inner_state = inner_state or self._hooked
        self.optimizers: Sequence[Optimizer] = ()
        self.weight_copies = weight_copies
        if isinstance(state := self._hooked or inner_state, OptimizerState):
            self.optimizers = state.optimizers
            self.weight_copies = state.weight_copies if weight_copies is None else weight_copies
        self._tokens = tokens_per_step or 0
        if not callable(self._tokens) and self._tokens < 0:
            raise invalid(f"tokens_per_step is {self._tokens}; at least 0")
        self._handles: list[RemovableHandle] = []
        self._num_groups = 0
        self._stepping: int | None = None

    @property
    def declared_tokens(self) -> int:
        """The tokens of a step, or 0 if the script counts them in each."""
        return 0 if callable(self._tokens) else int(self._tokens)

    def attach(self, step: Callable[[int | Tensor], None]) -> None:
        """Calls ``step`` with the tokens of every inner step from now on."""
        state = self._hooked
        if state is None:
            return

        # The outermost layer that steps ends the inner step. That is not always the wrapper:
        # SAM's second_step calls only the optimizer inside.
        def before(optimizer: Optimizer, *_: object) -> None:
            num_groups = sum(len(getattr(x, "param_groups", ())) for x in state.optimizers)
            if num_groups != self._num_groups:
                state.check()
            self._num_groups = num_groups
            depth = self._layers.index(optimizer)
            self._stepping = depth if self._stepping is None else min(depth, self._stepping)

        def after(optimizer: Optimizer, *_: object) -> None:
            # If an optimizer's step calls its base class's step, the hooks run twice.
            if self._stepping == self._layers.index(optimizer):
                self._stepping = None
                step(self._tokens() if callable(self._tokens) else self._tokens)

        for layer in self._layers:
            self._handles.append(layer.register_step_pre_hook(uncompiled(before)))
            self._handles.append(layer.register_step_post_hook(uncompiled(after)))

    def remove(self) -> None:
        """Removes the hooks. Idempotent."""
        while self._handles:
            self._handles.pop().remove()

    def check_unhooked(self) -> None:
        """Raises ``CONFIG_CONFLICT`` if ``learner.step`` is called while hooks are attached."""
        if self._handles:
            raise conflict(
                "optimizer.step is hooked, so learner.step would count this step twice; leave out "
                "the call, or optimizer and tokens_per_step"
            )
