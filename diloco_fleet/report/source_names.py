"""Names the data sources for people. A script's own loader has only the digest of its samples."""

from decoupled_diloco.values.data_sources import BY_CONTENTS


def is_stream(name: str, *, has_length: bool) -> bool:
    """Whether a source is a loader's stream, which is leased and counted in batches."""
    return name.startswith(BY_CONTENTS) and not has_length


def source_label(name: str, *, has_length: bool) -> str:
    """Returns the name under which the status and the report list a source."""
    if not name.startswith(BY_CONTENTS):
        return name or "(unnamed)"
    digest = name.removeprefix(BY_CONTENTS)[:8]
    return f"dataset {digest}" if has_length else f"stream {digest} (batches)"
