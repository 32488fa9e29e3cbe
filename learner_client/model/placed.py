"""Presents a rank's model with the names and the views that a provider of placements gives it."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn

from decoupled_diloco.errors import invalid
from learner_client.model.boxes import Box
from learner_client.model.module_buffers import persistent_buffers
from learner_client.model.parameters import plain_name
from learner_client.model.parts import Model, Parts, module_of, parts_of
from learner_client.model.placement import Placement, PlacementProvider
from learner_client.model.tensors import local_tensor
from learner_client.model.views import VIEW_MARK, View, blocks_of, tensor_in, views_of


class _Placed(NamedTuple):
    """A parameter's placement, its names in the whole model, and its views by their endings."""

    placement: Placement
    names: list[str]
    views: dict[str, View]


def placed(model: Model, provider: PlacementProvider | None) -> nn.Module:
    """Returns one module for a model. Raises as ``module_of`` and `PlacedModel`."""
    if provider is None:
        return module_of(model)
    return PlacedModel([module_of(part) for part in parts_of(model)], provider)


def blocks_in(model: nn.Module) -> dict[str, list[Box]]:
    """Returns `PlacedModel.blocks`, and nothing for a model without placements."""
    return model.blocks if isinstance(model, PlacedModel) else {}


class PlacedModel(Parts):
    """Has views instead of the parameters that a provider describes.

    A buffer is renamed as the parameters of its own module are.

    Attributes:
        memories: the tensors in which the placements say that weights and master weights lie.

    Raises:
        UsageError: as ``views_of``; ``CONFIG_INVALID`` if the provider returns something else.
    """

    def __init__(self, parts: Sequence[nn.Module], provider: PlacementProvider) -> None:
        self._placed: dict[Tensor, _Placed] = {}
        self._prefixes: dict[tuple[nn.Module, str], str] = {}
        self._num_views = Counter[str]()
        self.memories: set[Tensor] = set()
        for part in parts:
            for name, parameter in part.named_parameters(remove_duplicate=False):
                if (placement := provider(plain_name(name), parameter)) is not None:
                    self._add(part, plain_name(name), parameter, placement)
        super().__init__(parts)
        vars(self)["_provider"] = provider  # It may be a module, which must not become a child.
        self._addresses = self._find_addresses()
        if hasattr(parts[0], "peft_config"):
            self.peft_config = parts[0].peft_config

    @property
    def is_renamed(self) -> bool:
        """Whether any parameter has another name in the whole model than on this rank."""
        described = ((name, x) for name, x in self._own_parameters() if x in self._placed)
        return any(plain_name(name) not in self._placed[x].names for name, x in described)

    @property
    def blocks(self) -> dict[str, list[Box]]:
        """The blocks of each described parameter, by every name that it has in the whole model."""
        return {name: blocks_of(x.placement) for x in self._placed.values() for name in x.names}

    @property
    def shapes(self) -> dict[int, Sequence[int]]:
        """The whole shape of each described parameter, by its ``id``."""
        return {id(parameter): x.placement.shape for parameter, x in self._placed.items()}

    def stand_ins(self, parameters: Iterable[Tensor]) -> set[Tensor]:
        """Returns these parameters, with their views instead of the described ones."""
        found = (self._placed[x].views.values() if x in self._placed else [x] for x in parameters)
        return {tensor for each in found for tensor in each}

    def settle(self) -> None:
        """Lets the provider finish its transfers, and follows weights whose memory has moved."""
        getattr(self._provider, "settle", tuple)()
        if (addresses := self._find_addresses()) != self._addresses:
            self._addresses = addresses
            for each in self._placed.values():
                for view in each.views.values():
                    view.data = view.weights()

    def before_write(self, names: Collection[str]) -> None:
        """Tells the provider that an update of the tensors with these names follows."""
        if (tell := getattr(self._provider, "before_write", None)) is not None:
            tell([k for k, x in self._placed.items() if x.names[0] in names])
            self.settle()

    def named_parameters(
        self, prefix: str = "", recurse: bool = True, remove_duplicate: bool = True
    ) -> Iterator[tuple[str, nn.Parameter]]:
        """Yields the views, and the parameters that have no placement."""
        seen: set[nn.Parameter] = set()
        for name, parameter in self._own_parameters():
            is_new = parameter not in seen
            seen.add(parameter)
            if (found := self._placed.get(parameter)) is None:
                if is_new or not remove_duplicate:
                    yield name, parameter
            elif is_new:
                for ending, view in found.views.items():
                    view.requires_grad = parameter.requires_grad
                    for whole in found.names[: 1 if remove_duplicate else None]:
                        yield whole + ending, view

    def named_modules(
        self, memo: set[nn.Module] | None = None, prefix: str = "", remove_duplicate: bool = True
    ) -> Iterator[tuple[str, nn.Module]]:
        """Yields the modules under their names in the whole model."""
        memo = set() if memo is None else memo
        for part in self.parts:
            for name, module in part.named_modules(memo, prefix, remove_duplicate):
                yield self._prefixes.get((part, plain_name(name)), name), module

    def state_dict(self, *_: Any, **__: Any) -> dict[str, Any]:  # type: ignore[override] # noqa: ANN401
        """Returns the live tensors. The parts' own method would show only this rank's names."""
        return dict(self.named_parameters()) | persistent_buffers(self)

    def _add(self, part: nn.Module, name: str, parameter: nn.Parameter, given: object) -> None:
        if not isinstance(given, Placement):
            raise invalid(
                f"placement gives a {type(given).__name__} for {name!r}; return a Placement, or "
                "None for a DTensor or a replica"
            )
        prefix, _, last = name.rpartition(".")
        if given.name.rpartition(".")[2] == last:
            self._prefixes[part, prefix] = given.name.rpartition(".")[0]
        if (known := self._placed.get(parameter)) is not None:
            known.names[:] = dict.fromkeys([*known.names, given.name, *given.aliases])
            return
        views = {}
        for view in views_of(parameter, given):
            views[f"{VIEW_MARK}{self._num_views[given.name]}"] = view
            self._num_views[given.name] += 1
        self._placed[parameter] = _Placed(given, [given.name, *given.aliases], views)
        memories = parameter if given.weights is None else given.weights, given.master
        self.memories |= {tensor_in(x) for x in memories if x is not None}

    def _own_parameters(self) -> Iterator[tuple[str, nn.Parameter]]:
        for part in self.parts:
            yield from part.named_parameters(remove_duplicate=False)

    def _find_addresses(self) -> list[int]:
        return [local_tensor(x).data_ptr() for x in self.memories]
