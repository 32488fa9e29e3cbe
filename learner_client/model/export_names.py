"""How a model names its tensors when it is saved, in a form that needs none of its code."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Self

import msgspec

from learner_client.model.recipes import Recipe, sources_of


@dataclass(frozen=True, slots=True, kw_only=True)
class Adapter:
    """A PEFT adapter.

    Attributes:
        config: the contents of its ``adapter_config.json``.
        tensors: its tensors by name.
        buffers: the name in the adapter of each of the model's buffers, in case it is merged.
    """

    config: dict[str, Any]
    tensors: dict[str, Recipe]
    buffers: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportNames:
    """The differences between a model's saved forms and its parameters and buffers.

    Learners send it with their buffers. The run's description keeps the first learner's too.

    Attributes:
        removed: names of the parameters and buffers that ``state_dict()`` does not have as such.
        added: the tensors that it has instead.
        computed: names of its tensors that no recipe gives. Their sources are not ``removed``.
        pretrained: those three for ``save_pretrained`` of transformers, if they differ.
        adapters: the PEFT adapters that are trained, by name.
        state_dict_problem: why ``state_dict()`` could not be described, if so.
        adapter_problem: why the adapters of a PEFT model could not be described, if so.
        files: the packed files for ``from_pretrained`` by name; see `pretrained_files`.
        config_problem: why they lack the configuration of a model of transformers, if so.
        tokenizer_problem: why they lack the learner's tokenizer, if so.
    """

    removed: list[str] = field(default_factory=list)
    added: dict[str, Recipe] = field(default_factory=dict)
    computed: list[str] = field(default_factory=list)
    pretrained: ExportNames | None = None
    adapters: dict[str, Adapter] = field(default_factory=dict)
    state_dict_problem: str = ""
    adapter_problem: str = ""
    files: dict[str, str] = field(default_factory=dict)
    config_problem: str = ""
    tokenizer_problem: str = ""

    def to_json(self) -> str:
        """Returns the text that `from_json` reads; empty if there are no differences."""
        values = {key: value for key, value in asdict(self).items() if value}
        return json.dumps(values, separators=(",", ":")) if values else ""

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Reads what `to_json` wrote. Unknown keys are ignored.

        Raises:
            ValueError: the text is not such a description.
        """
        try:
            names = msgspec.convert(json.loads(text or "{}"), cls)
            tables = (names.added, *(adapter.tensors for adapter in names.adapters.values()))
            for recipe in (recipe for table in tables for recipe in table.values()):
                sources_of(recipe)
        except (msgspec.ValidationError, RecursionError) as error:
            raise ValueError(repr(error)) from error
        return names

    @classmethod
    def combined(cls, parts: Sequence[ExportNames]) -> Self:
        """Returns the description of a model whose parts, such as pipeline stages, may overlap."""
        adapters: dict[str, Adapter] = {}
        for part in parts:
            for name, adapter in part.adapters.items():
                whole = adapters.setdefault(name, Adapter(config=adapter.config, tensors={}))
                whole.tensors.update(adapter.tensors)
                whole.buffers.update(adapter.buffers)
        adapter_problem = max(part.adapter_problem for part in parts)
        state_dict_problem = max(part.state_dict_problem for part in parts)
        described = [] if state_dict_problem else parts
        is_converted = any(part.pretrained for part in described)
        converted = [part.pretrained or replace(part, adapters={}, files={}) for part in described]
        return cls(
            removed=sorted({name for part in described for name in part.removed}),
            added={name: recipe for part in described for name, recipe in part.added.items()},
            computed=sorted({name for part in described for name in part.computed}),
            pretrained=cls.combined(converted) if is_converted else None,
            adapters={} if adapter_problem else adapters,
            state_dict_problem=state_dict_problem,
            adapter_problem=adapter_problem,
            files=parts[0].files,
            config_problem=parts[0].config_problem,
        )
