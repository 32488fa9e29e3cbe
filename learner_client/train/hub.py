"""Finds the files of a Hugging Face model or tokenizer, in a folder or on the hub."""

import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from decoupled_diloco import presence
from decoupled_diloco.errors import UsageError, invalid

_HUB_NAME: Final = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_HUB_PAGE: Final = re.compile(r"^(?:https://)?(?:huggingface|hf)\.co/(.+?)(?:/tree/main)?/?$")


def find_files(setting: str, source: str, names: Iterable[str]) -> dict[str, Path]:
    """Returns the local path of each of the named files that the source has.

    Args:
        setting: the setting that gave the source, for error messages.
        source: a folder, or else a repository's name or page. Its files go to the hub's cache.
        names: file names.

    Raises:
        UsageError: CONFIG_INVALID if the source does not exist or cannot be downloaded.
    """
    folder = Path(source).expanduser()
    if presence.is_dir(folder):
        return {name: folder / name for name in names if presence.is_file(folder / name)}
    if presence.is_file(folder):
        raise invalid_source(setting, source, f"is a file; give its folder, {folder.parent}")
    source = _HUB_PAGE.sub(r"\1", source)
    if presence.exists(folder) or source.endswith(".json") or not _HUB_NAME.fullmatch(source):
        raise invalid_source(
            setting, source, "is neither a folder nor a name on the Hugging Face hub"
        )
    try:
        import huggingface_hub  # noqa: PLC0415 - comes with the extras tokenizers and huggingface
    except ImportError as error:
        raise invalid_source(
            setting, source, "is not a folder; to download it, pip install huggingface_hub"
        ) from error
    found = {}
    failure: Exception | None = None
    for name in names:
        try:
            found[name] = Path(huggingface_hub.hf_hub_download(source, name))
        except huggingface_hub.errors.LocalEntryNotFoundError as error:
            failure = error  # Offline, the cache may still hold the other files.
        except huggingface_hub.errors.EntryNotFoundError:
            continue
        except Exception as error:  # The library also raises the errors of its HTTP client.
            found.clear()
            failure = error
            break
    if failure and not found:
        first_line = str(failure).strip().partition("\n")[0]
        why = (
            f"is not a folder, and the Hugging Face hub did not provide it ({first_line}); check "
            "the name and the connection, and set HF_TOKEN for a gated repository"
        )
        raise invalid_source(setting, source, why) from failure
    return found


def read_object(path: Path) -> dict[str, Any]:
    """Reads a JSON object, such as a ``config.json``.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    try:
        values = json.loads(path.read_bytes())
        if not isinstance(values, dict):
            raise ValueError("it is not a JSON object")  # noqa: TRY004 - reported like bad syntax
    except (OSError, ValueError, RecursionError) as error:
        raise invalid(f"{path} cannot be read: {error}; restore the file", path=path) from error
    return values


def invalid_source(setting: str, source: str, why: str) -> UsageError:
    """Returns CONFIG_INVALID for a model or tokenizer that cannot be used."""
    return invalid(f"{setting} {source} {why}", key=setting)
