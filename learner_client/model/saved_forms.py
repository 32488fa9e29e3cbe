"""Finds out how ``state_dict()``, transformers and PEFT would save a model, without its values.

Their code runs on meta tensors of the whole shapes. It therefore needs no memory, and hooks that
would gather a DTensor start no collective.
"""

import contextlib
import dataclasses
import functools
import json
import logging
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn

from learner_client.errors import some_of
from learner_client.model.export_names import Adapter, ExportNames
from learner_client.model.frozen import resized_embeddings
from learner_client.model.module_buffers import persistent_buffers
from learner_client.model.parameters import ModuleParameters, plain_name
from learner_client.model.parts import module_of
from learner_client.model.placed import PlacedModel
from learner_client.model.pretrained_files import (
    TOKENIZER_FILES,
    defined_class,
    pack_config,
    pack_tokenizer,
    pretrained_model,
)
from learner_client.model.recipes import Recipe, RecipeRecorder, sources_of
from learner_client.private_names import private_name

_LOG = logging.getLogger("learner_client")

_MAX_JSON_BYTES: Final = 16 << 20
"""The description shares the room of a join with the list of tensors, and must not make it fail."""

_PEFT_PREFIX: Final = "base_model.model."

Shapes = Mapping[int, Sequence[int]]
"""The whole shapes of the parameters that have a placement, by their ``id``."""


def describe_names(model: nn.Module) -> ExportNames:
    """Describes the saved forms of a model, or of this rank's part, without DDP's wrapper.

    A failure is recorded in the result, and not raised.
    """
    names = ExportNames()
    shapes = model.shapes if isinstance(model, PlacedModel) else {}
    if isinstance(model, PlacedModel):
        if model.is_renamed:  # The rank's own state_dict() then says nothing about the whole model.
            return names
        model = module_of(list(model.parts))
    # These run the user's code in a way that it may not expect, which must not prevent training.
    try:
        if any(map(_customizes_state_dict, model.modules())):
            names = _describe_state(model, shapes, model.state_dict)
    except Exception as error:
        _LOG.debug("state_dict() cannot be described for exports", exc_info=True)
        names = ExportNames(state_dict_problem=repr(error)[:200])
    try:
        if (inner := pretrained_model(model)) is not None:
            converted = _describe_pretrained(inner, shapes, names)
            names = dataclasses.replace(names, pretrained=converted, files=pack_config(inner))
    except Exception as error:
        _LOG.debug("the configuration cannot be kept for exports", exc_info=True)
        names = dataclasses.replace(names, config_problem=repr(error)[:200])
    try:
        return dataclasses.replace(names, adapters=_describe_adapters(model, shapes))
    except Exception as error:
        _LOG.debug("the adapter cannot be described for exports", exc_info=True)
        return dataclasses.replace(names, adapter_problem=repr(error)[:200])


def export_names_of(parameters: object) -> str:
    """Returns the JSON for the join of a module or an island; empty for other ``Parameters``."""
    if isinstance(parameters, ModuleParameters):
        return _encode(describe_names(parameters.module))
    return _encode(getattr(parameters, "export_names", ExportNames()))


def add_tokenizer(export_names: str, tokenizer: object) -> str:
    """Adds the files of a tokenizer, unless it is None, to the result of `export_names_of`."""
    if tokenizer is None:
        return export_names
    names = ExportNames.from_json(export_names)
    try:
        names = dataclasses.replace(names, files=names.files | pack_tokenizer(tokenizer))
    except Exception as error:  # The export says so, and training does not depend on it.
        _LOG.debug("the tokenizer cannot be kept for exports", exc_info=True)
        names = dataclasses.replace(names, tokenizer_problem=str(error)[:200] or repr(error))
    return names.to_json()


def inherit_tokenizer(export_names: str, earlier: str) -> str:
    """Gives a description without a tokenizer that of an earlier one. Both are JSON."""
    with contextlib.suppress(ValueError):  # An export reports a description that it cannot read.
        names = ExportNames.from_json(export_names)
        if not (names.tokenizer_problem or names.files.keys() & TOKENIZER_FILES):
            files = ExportNames.from_json(earlier).files
            inherited = {name: files[name] for name in sorted(files.keys() & TOKENIZER_FILES)}
            return dataclasses.replace(names, files=names.files | inherited).to_json()
    return export_names


def _encode(names: ExportNames) -> str:
    if len(text := names.to_json()) <= _MAX_JSON_BYTES:
        return text
    if names.pretrained:  # It names every expert, and from_pretrained can do without it.
        return _encode(dataclasses.replace(names, pretrained=None))
    problem = f"its description exceeds {_MAX_JSON_BYTES >> 20} MiB"
    adapter_problem = problem if names.adapters else ""
    return ExportNames(state_dict_problem=problem, adapter_problem=adapter_problem).to_json()


def _tensors_of(model: nn.Module) -> dict[str, Tensor]:
    """Returns parameters and persistent buffers by plain name; a tied one under each name."""
    parameters = model.named_parameters(remove_duplicate=False)
    found = {plain_name(name): parameter for name, parameter in parameters}
    tensors: dict[str, Tensor] = {**found, **persistent_buffers(model)}
    return {name: x for name, x in tensors.items() if not nn.parameter.is_lazy(x)}


def _stand_ins(
    recorder: RecipeRecorder, tensors: Mapping[str, Tensor], shapes: Shapes
) -> dict[int, Tensor]:
    """Returns a stand-in by the id of each tensor. A tied tensor has its first name."""
    first_names = {id(tensor): name for name, tensor in reversed(list(tensors.items()))}
    stand_ins = {}
    for key, name in first_names.items():
        blank = recorder.stand_in(name, tensors[name], shapes.get(key))
        is_parameter = isinstance(tensors[name], nn.Parameter)  # `get_parameter` checks the type.
        stand_ins[key] = nn.Parameter(blank, requires_grad=False) if is_parameter else blank
    return stand_ins


# -- state_dict() ---------------------------------------------------------------------------------


def _customizes_state_dict(module: nn.Module) -> bool:
    # Without the table of hooks, any module may have some.
    return bool(getattr(module, "_state_dict_hooks", True)) or any(
        getattr(getattr(module, name), "__func__", None) is not getattr(nn.Module, name)
        for name in ("state_dict", "_save_to_state_dict")
    )


def _describe_state(
    model: nn.Module, shapes: Shapes, state_of: Callable[[], Mapping[str, object]]
) -> ExportNames:
    """Compares the tensors that ``state_of`` makes of a model with its parameters and buffers."""
    recorder = RecipeRecorder()
    tensors = _tensors_of(model)
    with (
        _standing_in(model, _stand_ins(recorder, tensors, shapes)),
        torch.no_grad(),
        recorder.recording(),
    ):
        state = state_of()
    kept: set[str] = set()
    added = {}
    computed = []
    for key, value in state.items():
        if not isinstance(value, Tensor):
            continue
        name, recipe = plain_name(key), recorder.recipe_of(value)
        if recipe is None:
            computed.append(name)
            kept |= recorder.sources_of(value)
        elif isinstance(recipe, str) and tensors[recipe] is tensors.get(name):
            kept.add(name)
        else:
            added[name] = recipe
    removed = [name for name in tensors if name not in kept]
    return ExportNames(removed=removed, added=added, computed=computed)


@contextlib.contextmanager
def _standing_in(model: nn.Module, stand_ins: Mapping[int, Tensor]) -> Iterator[None]:
    """Swaps a model's tensors for stand-ins, and leaves out the hooks that precede ``state_dict``.

    Those hooks cannot name tensors. They only have side effects, such as FSDP's resharding.
    """
    with contextlib.ExitStack() as undo:
        for module in list(model.modules()):
            attributes = vars(module)
            swapped: dict[str, object] = {
                key: {name: stand_ins.get(id(x), x) for name, x in attributes[key].items()}
                for key in ("_parameters", "_buffers")
                if key in attributes
            }
            swapped["_state_dict_pre_hooks"] = {}
            undo.callback(attributes.update, {key: attributes.get(key, {}) for key in swapped})
            attributes.update(swapped)
        yield


# -- transformers ---------------------------------------------------------------------------------


def _describe_pretrained(
    model: Any,  # noqa: ANN401 - an optional library
    shapes: Shapes,
    state_dict: ExportNames,
) -> ExportNames | None:
    """Follows ``save_pretrained``, which drops tied weights and restores the checkpoints' names.

    Returns None if the names of ``state_dict()`` serve, which ``from_pretrained`` reads too.
    """
    find = functools.partial(private_name, without="exports have the names of state_dict()")
    untie = find("transformers.modeling_utils:remove_tied_weights_from_state_dict")
    revert = find("transformers.core_model_loading:revert_weight_conversion")

    def state_of() -> Mapping[str, object]:
        ignored = getattr(model, "_keys_to_ignore_on_save", None) or ()
        state = {key: tensor for key, tensor in model.state_dict().items() if key not in ignored}
        return dict(revert(model, {plain_name(k): x for k, x in untie(state, model).items()}))

    try:
        names = _describe_state(model, shapes, state_of)
    except Exception:
        _LOG.debug("save_pretrained cannot be described for exports", exc_info=True)
        return None
    return None if names.computed or names == state_dict else names


# -- PEFT -----------------------------------------------------------------------------------------


def _describe_adapters(model: nn.Module, shapes: Shapes) -> dict[str, Adapter]:
    """Returns the trained adapters; none unless a PEFT model holds all that is trained."""
    if (peft := sys.modules.get("peft")) is None:
        return {}
    tensors = _tensors_of(model)
    modules = model.modules()
    found = (x for x in modules if isinstance(x, peft.PeftModel) or "peft_config" in vars(x))
    tuned: Any = next(found, None)
    if tuned is None:
        return {}
    inner = _tensors_of(tuned)
    learned = {id(x) for x in tensors.values() if x.requires_grad}
    norms = (x for x in tuned.modules() if getattr(x, "track_running_stats", False))
    learned |= {id(x) for norm in norms for x in norm.buffers(recurse=False)}
    learned |= set(map(id, resized_embeddings(tuned)))
    if not learned <= set(map(id, inner.values())):
        raise ValueError("the model trains tensors outside of its PEFT model")
    recorder = RecipeRecorder()
    stand_ins = _stand_ins(recorder, tensors, shapes)
    state = {name: stand_ins[id(tensor)] for name, tensor in inner.items()}
    saved = {name: _saved_by_peft(tuned, name, state, recorder) for name in tuned.peft_config}
    used = {
        name: {id(tensors[source]) for recipe in recipes.values() for source in sources_of(recipe)}
        for name, recipes in saved.items()
    }
    # PEFT has not saved resized embeddings or what was unfrozen by hand, but it loads them.
    unsaved = learned.difference(*used.values())
    extra = {name: recorder.recipe_of(state[name]) for name, x in inner.items() if id(x) in unsaved}
    prefix = "" if isinstance(tuned, peft.PeftModel) else _PEFT_PREFIX
    names = {id(x): prefix + name for name, x in inner.items()}
    buffers = {k: names[id(x)] for k, x in persistent_buffers(model).items() if id(x) in names}
    return {
        name: Adapter(
            config=_config_of(tuned, name),
            tensors={prefix + key: recipe for key, recipe in (recipes | extra).items() if recipe},
            buffers=buffers,
        )
        for name, recipes in saved.items()
        if used[name] & learned
    }


def _saved_by_peft(
    tuned: nn.Module, name: str, state: Mapping[str, Tensor], recorder: RecipeRecorder
) -> dict[str, Recipe]:
    # "auto" would also save frozen embeddings that the base model has, and the run does not hold.
    with torch.no_grad(), recorder.recording():
        saved = sys.modules["peft"].get_peft_model_state_dict(
            tuned, dict(state), adapter_name=name, save_embedding_layers=False
        )
    recipes = {plain_name(key): recorder.recipe_of(value) for key, value in saved.items()}
    if computed := [key for key, recipe in recipes.items() if recipe is None]:
        raise ValueError(f"PEFT computes {some_of(computed)} when it saves")
    return {key: recipe for key, recipe in recipes.items() if recipe is not None}


def _config_of(tuned: Any, name: str) -> dict[str, Any]:  # noqa: ANN401 - a model of PEFT
    """Returns the configuration as ``save_pretrained`` completes it."""
    config = tuned.peft_config[name].to_dict() | {"inference_mode": True}
    base = tuned.get_base_model() if hasattr(tuned, "get_base_model") else tuned
    if not config.get("base_model_name_or_path"):
        config["base_model_name_or_path"] = vars(base).get("name_or_path") or None
    if config.get("task_type") is None:
        kind = defined_class(base)
        config["auto_mapping"] = {
            "base_model_class": kind.__name__,
            "parent_library": kind.__module__,
        }
    return dict(json.loads(json.dumps(config, default=sorted)))
