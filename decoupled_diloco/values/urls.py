"""URLs of object storage, which some settings and arguments accept in place of a path."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import invalid

# One slash is enough, so that a URL that went through `Path` is not taken for a directory.
_SCHEME: Final = re.compile(r"[A-Za-z][A-Za-z0-9+-]+:/")
_URL: Final = re.compile(r"(file|memory):///?[^/].*|[a-z][a-z0-9+-]+://[^/].*")
_SECRETS: Final = re.compile(r":/.*:.*@|\?")


@dataclass(frozen=True, slots=True)
class Url:
    """The fsspec URL of an object or a folder. It holds no secret, so it may be logged.

    Raises:
        UsageError: CONFIG_INVALID.
    """

    text: str

    def __post_init__(self) -> None:
        text = self.text
        if _SECRETS.search(text):
            raise invalid(
                "a URL of object storage must hold no password or query; give credentials in the "
                "environment, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )
        if text.startswith(("http://", "https://")):
            raise invalid(
                f"{text} is a web address; write s3://BUCKET/FOLDER, and give the server in "
                "AWS_ENDPOINT_URL"
            )
        if not _URL.fullmatch(text) or re.search(r"[*\[]|::", text):
            raise invalid(
                f"{text!r} is not a URL of object storage; write it like s3://BUCKET/FOLDER, "
                "without wildcards, and pass it as a string instead of a Path"
            )
        object.__setattr__(self, "text", text.rstrip("/"))

    def __str__(self) -> str:
        return self.text

    def __truediv__(self, name: str) -> Url:
        return Url(f"{self.text}/{name}")

    @property
    def scheme(self) -> str:
        """The name of the file system, such as ``s3``."""
        return self.text.partition(":")[0]

    @property
    def name(self) -> str:
        """The last component."""
        return self.text.rpartition("/")[2]

    @property
    def parent(self) -> Url:
        """The folder that holds it."""
        return Url(self.text.rpartition("/")[0])


def is_url(location: object) -> bool:
    """Whether a path or a text is meant as a URL, valid or not."""
    return _SCHEME.match(str(location)) is not None


def path_or_url(location: str | Path | Url) -> Path | Url:
    """Distinguishes a URL from a path.

    Raises:
        UsageError: CONFIG_INVALID for a malformed URL.
    """
    return Url(str(location)) if isinstance(location, Url) or is_url(location) else Path(location)
