"""Reads pages of local servers that may not be up yet."""

import urllib.error
import urllib.request


def fetch(url: str) -> str | None:
    """Returns a page's text, or None if the server does not answer or reports an error."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(url, timeout=10) as answer:
            return str(answer.read().decode())
    except urllib.error.HTTPError as error:
        error.close()  # It holds the open response.
        return None
    except OSError:
        return None
