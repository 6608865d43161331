"""Sends requests to a service of OpenAI's protocol, for the judge, the extractor and the embedder.

A request is sent once: pauses and retries are the caller's. The package ``openai`` is not used,
since it reads responses of any size, and quotes them in its errors.

Invariants: responses are bounded in size. No error names the key, a header's value, or the password
or query of the address. A request to this machine never goes through a proxy.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, unquote, urlsplit

from crdtmem.common.addresses import WEB_SCHEMES, check_url, shown_url
from crdtmem.errors import ConfigError, Unreachable
from crdtmem.models.model_errors import CHECK_SETTINGS, Response
from crdtmem.models.provider_reason import provider_reason

if TYPE_CHECKING:
    from aiohttp import ClientSession


class ModelService:
    """The endpoint ``path`` below ``url``; a query of ``url``, as Azure's has one, stays last."""

    def __init__(
        self,
        url: str,
        path: str,
        name: str,
        key: str,
        headers: Mapping[str, str] | None,
        *,
        follows_redirects: bool = False,
    ) -> None:
        base, mark, query = url.partition("?")
        base = f"{base.rstrip('/')}/{path}"
        shown = shown_url(base + mark + query).partition("?")[0].replace("***@", "")
        self.label = f"{name} at {shown}"
        """Names the service in errors."""
        self._name = name
        self._url = base + mark + query
        self._headers = {"Authorization": f"Bearer {key.strip()}"} if key.strip() else {}
        self._headers |= {name.title(): value for name, value in (headers or {}).items()}
        self._secrets = [
            *[word for value in self._headers.values() for word in value.split()],
            *[value for _, value in parse_qsl(query)],
            *map(unquote, re.findall("//[^/:]*:([^/]*)@", base)),
        ]
        # After a redirect to another host, aiohttp drops the key, but would send other headers.
        self._follows_redirects = follows_redirects and not headers

    def session(self, timeout_ms: int | None = None) -> ClientSession:
        """Return a pool of connections for ``post``; ``timeout_ms`` limits each request."""
        import aiohttp

        total_s = None if timeout_ms is None else timeout_ms / 1_000
        return aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=total_s))

    async def post(
        self, session: ClientSession, asked: object, texts: Sequence[str], most_bytes: int
    ) -> Response:
        """Send one request; ``texts`` are the users' texts in it, which no error may quote.

        Raises ``Unreachable``, or ``ConfigError`` for a malformed address.
        """
        import aiohttp

        check_url(self._url, self._name, WEB_SCHEMES, CHECK_SETTINGS)
        body = bytearray()
        try:
            async with session.post(
                self._url,
                json=asked,
                headers=self._headers,
                proxy=_proxy_for(self._url),
                allow_redirects=self._follows_redirects,
            ) as response:
                while piece := await response.content.read(most_bytes + 1 - len(body)):
                    body += piece
        # The errors of aiohttp hold the request's headers and parts of the response.
        except (ValueError, aiohttp.NonHttpUrlClientError) as error:
            raise ConfigError(
                f"{self.label} cannot be asked: {type(error).__name__}", hint=CHECK_SETTINGS
            ) from None
        except (aiohttp.ClientHttpProxyError, aiohttp.ClientProxyConnectionError) as error:
            cause = getattr(error, "status", "no connection")
            raise Unreachable(
                f"the proxy does not connect to {self.label}: {cause}",
                hint="check HTTPS_PROXY and HTTP_PROXY, or name the service's host in NO_PROXY",
            ) from None
        except (aiohttp.ClientError, OSError) as error:
            raise Unreachable(
                f"{self.label} does not answer: {type(error).__name__}",
                hint="check that its server runs, and try again",
            ) from None
        answer = Response(response.status, bytes(body), response.headers)
        if answer.status == HTTPStatus.OK and b'"error"' in body:
            # A gateway that has already sent its status reports a failure in the body.
            match answer.json():
                case {"error": {"code": int(status)}} if status >= HTTPStatus.BAD_REQUEST:
                    answer = answer._replace(status=status)
        elif answer.status == HTTPStatus.OK:
            return answer
        return answer._replace(reason=provider_reason(answer.body, texts, self._secrets))


def _proxy_for(url: str) -> str | None:
    """Return the proxy that the environment names for an address.

    aiohttp's ``trust_env`` would use it for loopback too, and send the passwords of ``~/.netrc``.
    """
    from urllib.request import getproxies, proxy_bypass

    parts = urlsplit(url)
    if _is_this_machine(parts.hostname or ""):
        return None
    proxy = getproxies().get(parts.scheme)
    if not proxy or proxy_bypass(parts.netloc.rpartition("@")[2]):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _is_this_machine(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host.removeprefix("::ffff:"))
    except ValueError:
        return host.rstrip(".").rpartition(".")[2] == "localhost"
    return address.is_loopback or address.is_unspecified
