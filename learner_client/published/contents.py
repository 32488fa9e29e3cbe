"""Chooses the tensors of an export and their names."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any, Final, Literal

import torch

from decoupled_diloco.errors import DilocoError, Reason, conflict
from learner_client.errors import some_of
from learner_client.model.export_names import ExportNames
from learner_client.model.pretrained_files import CONFIG_FILE, TOKENIZER_FILES, unpack
from learner_client.model.recipes import Recipe, evaluate, sources_of
from learner_client.model.safetensors_io import LazyTensor
from learner_client.published.model import PublishedModel

Names = Literal["auto", "adapter", "state-dict", "parameters"]
"""The names in an export. ``auto`` follows the model's library, and adds a PEFT model's state."""

_FOLDER_NAME: Final = re.compile(r"\w[\w .+-]*")
_THROUGH_THE_MODEL: Final = "load the run into the model with load_published, and save it yourself"


@dataclass(frozen=True, slots=True, kw_only=True)
class Contents:
    """One form of the model in an export: the whole model, or an adapter.

    Attributes:
        tensors: its tensors, which are read on demand.
        folder: its folder below the export's directory; empty for that directory.
        adapter_config: the contents of ``adapter_config.json``; None for a whole model.
        files: the configuration and the tokenizer's files that go with it, by name.
        lacking: names of the tensors that belong into it, but that the run does not hold.
        notes: sentences for the user about what is missing, each with its remedy.
    """

    tensors: list[LazyTensor]
    folder: str = ""
    adapter_config: dict[str, Any] | None = None
    files: dict[str, bytes] = field(default_factory=dict)
    lacking: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def contents_of(
    model: PublishedModel, names: Names = "auto", *, as_float32: bool = False
) -> list[Contents]:
    """Returns the forms in an export: first the adapters, then the whole model.

    Raises:
        UsageError: CONFIG_CONFLICT if ``names`` is ``adapter`` and the run describes none.
        DilocoError: MALFORMED if the run's description of its names is invalid.
    """
    tensors = _Tensors(model, as_float32)
    with _reading_description():
        described = ExportNames.from_json("" if names == "parameters" else model.export_names)
        has_adapters = described.adapters and names in ("auto", "adapter")
        forms = _adapters(model, tensors, described) if has_adapters else []
        if names != "adapter":
            whole = _whole_model(model, tensors, described, notes_gaps=not forms)
            # A model that lacks tensors is loaded with load_state_dict, which needs those names.
            if names == "auto" and described.pretrained and not whole.lacking:
                whole = _whole_model(model, tensors, described.pretrained, notes_gaps=True)
            forms.append(whole)
        if forms:
            _add_files(forms, described, as_float32=as_float32)
    if not forms:
        why = described.adapter_problem or "it trains none, or was begun by an earlier release"
        raise conflict(
            f"the run has no PEFT adapter ({why}); leave out --names, or {_THROUGH_THE_MODEL}"
        )
    return forms


def _add_files(forms: list[Contents], described: ExportNames, *, as_float32: bool) -> None:
    """Gives the tokenizer to the first form in each folder, and the configuration to the model."""
    files = unpack(described.files)
    last = forms[-1]
    tokenizer = {name: files.pop(name) for name in files.keys() & TOKENIZER_FILES}
    for contents in {x.folder: x for x in reversed(forms)}.values():
        contents.files.update(tokenizer)
    if described.tokenizer_problem:
        forms[0].notes.append(
            f"not included: the tokenizer ({described.tokenizer_problem}); add it with "
            "tokenizer.save_pretrained"
        )
    problem = described.config_problem
    if files and last.lacking:
        problem = "from_pretrained would fill the missing tensors with random values"
    if problem:
        last.notes.append(
            f"not included: {CONFIG_FILE} ({problem}); for a whole folder, {_THROUGH_THE_MODEL}"
        )
    elif last.adapter_config is None:
        if as_float32 and CONFIG_FILE in files:
            config = json.loads(files[CONFIG_FILE]) | {"dtype": "float32"}
            files[CONFIG_FILE] = (json.dumps(config, indent=2) + "\n").encode()
        last.files.update(files)


class _Tensors:
    """The parameters and buffers that a run holds, and the tensors that recipes make of them."""

    def __init__(self, model: PublishedModel, as_float32: bool) -> None:
        self.held = {tensor.name: tensor for tensor in _held_by(model, as_float32)}
        self.parameters = [spec.name for spec in model.layout.tensors]
        self._casts = not as_float32
        # The parts of a fused tensor follow each other, so it is read and rearranged once.
        self._load = lru_cache(maxsize=1)(lambda name: self.held[name].load())
        self._load_json = lru_cache(maxsize=1)(lambda text: self._evaluate(json.loads(text)))

    def make(self, recipes: Mapping[str, Recipe]) -> tuple[list[LazyTensor], list[str]]:
        """Returns the tensors that can be made, and the names of those that lack a source."""
        made = []
        lacking = []
        for name, recipe in recipes.items():
            if all(source in self.held for source in sources_of(recipe)):
                blank = evaluate(recipe, self._blank, casts=self._casts)
                load = partial(self._evaluate_cached, recipe)
                made.append(LazyTensor(name, tuple(blank.shape), blank.dtype, load))
            else:
                lacking.append(name)
        return made, lacking

    def _evaluate(self, recipe: Recipe) -> torch.Tensor:
        return evaluate(recipe, self._load, casts=self._casts)

    def _evaluate_cached(self, recipe: Recipe) -> torch.Tensor:
        if isinstance(recipe, str) or "view" not in recipe:
            return self._evaluate(recipe)
        return evaluate(recipe | {"view": json.dumps(recipe["view"])}, self._load_json)

    def _blank(self, name: str) -> torch.Tensor:
        return torch.empty(self.held[name].shape, dtype=self.held[name].dtype, device="meta")


def _held_by(model: PublishedModel, as_float32: bool) -> Iterator[LazyTensor]:
    for spec in model.layout.tensors:
        dtype = torch.float32 if as_float32 else getattr(torch, spec.dtype)
        for name in (spec.name, *spec.aliases):
            yield LazyTensor(name, spec.shape, dtype, partial(model.parameter, spec, dtype))
    for name, tensor in sorted(model.buffers.items()):
        dtype = torch.float32 if as_float32 and tensor.is_floating_point() else tensor.dtype
        yield LazyTensor(name, tuple(tensor.shape), dtype, partial(tensor.to, dtype))


def _whole_model(
    model: PublishedModel, tensors: _Tensors, described: ExportNames, *, notes_gaps: bool
) -> Contents:
    gone = {*described.removed, *described.added}
    added, unmade = tensors.make(described.added)
    lacking = []
    notes = []
    for kind, names in (
        ("frozen parameters", [name for name in model.unshared if name not in gone]),
        ("buffers", [name for name in model.omitted_buffers if name not in gone]),
        ("tensors", unmade),
    ):
        lacking += names
        if names and notes_gaps:
            notes.append(
                f"not included: the {kind} {some_of(names)}; build the model as the learners do, "
                "then load this export with load_state_dict(strict=False)"
            )
    if described.computed:
        notes.append(
            f"state_dict() computes {some_of(described.computed)}, so the export holds the "
            f"parameters behind them instead; for the exact tensors, {_THROUGH_THE_MODEL}"
        )
    if described.state_dict_problem:
        notes.append(
            f"the learners could not describe state_dict() ({described.state_dict_problem}), so "
            f"the tensors have the parameters' names; for other names, {_THROUGH_THE_MODEL}"
        )
    has_peft_names = any(name.startswith("base_model.model.") for name in tensors.parameters)
    if described.adapter_problem or (has_peft_names and not described.adapters):
        why = described.adapter_problem or "the run does not describe one"
        notes.append(
            f"this is not an adapter that PEFT can load ({why}); to get one, {_THROUGH_THE_MODEL}"
        )
    kept = [tensor for name, tensor in tensors.held.items() if name not in gone]
    return Contents(tensors=kept + added, lacking=lacking, notes=notes)


def _adapters(model: PublishedModel, tensors: _Tensors, described: ExportNames) -> list[Contents]:
    recipes = [recipe for x in described.adapters.values() for recipe in x.tensors.values()]
    used = {name for recipe in recipes for name in sources_of(recipe)}
    unsaved = set(model.merged_buffers) - used
    folders = []
    for name, adapter in described.adapters.items():
        # Beside others, an adapter gets a folder of its name, as from save_pretrained.
        folder = "" if name == "default" or len(described.adapters) == 1 else name
        if folder and not _FOLDER_NAME.fullmatch(folder):
            raise ValueError(f"adapter {name[:80]!r} cannot name a folder")
        merged = {key: x for x, key in adapter.buffers.items() if x in unsaved}
        made, lacking = tensors.make(merged | adapter.tensors)
        contents = Contents(tensors=made, folder=folder, adapter_config=adapter.config)
        if lacking:
            contents.notes.append(
                f"not included: the adapter's frozen tensors {some_of(lacking)}, which the run "
                f"does not hold; for a complete adapter, {_THROUGH_THE_MODEL}"
            )
        folders.append(contents)
    if others := [name for name in tensors.parameters if name not in used]:
        folders[0].notes.append(
            f"not included in the adapter: {some_of(others)}, which were frozen when the run "
            "began; if they were trained later, load the form of --names state-dict"
        )
    return folders


@contextmanager
def _reading_description() -> Iterator[None]:
    try:
        yield
    except (ValueError, TypeError, IndexError, RuntimeError) as error:
        raise DilocoError(
            Reason.MALFORMED,
            f"the run's description of its tensor names cannot be used ({str(error)[:200]}); "
            "export with the learners' release, or with --names parameters",
        ) from error
