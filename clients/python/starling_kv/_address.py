"""Parses the address of an endpoint, and finds the HTTP proxy for it."""

import base64
import re
from urllib.parse import quote, unquote_to_bytes, urlsplit
lazy from urllib.request import getproxies, proxy_bypass


class Address:
    """Where the requests for an endpoint go."""

    def __init__(self, text: str) -> None:
        url = f"http://{text}" if re.fullmatch(r"[^/]+:\d+", text) else text
        self.url = url.rstrip("/").removesuffix("/v1")
        try:
            parts = urlsplit(self.url)
            self.host, port = (parts.hostname or "").encode("idna").decode(), parts.port
        except ValueError:
            self.host = ""
        if not (self.host and re.fullmatch(r"https?://[^?#@\s,\x00-\x1f\x7f]+", url)):
            raise ValueError(f"endpoint {text!r}: write it as host:port, or as an HTTP or HTTPS URL without a query or user name")
        self.is_tls = parts.scheme == "https"
        self.port = port if port is not None else 443 if self.is_tls else 80
        self.authority = (f"[{self.host}]" if ":" in self.host else self.host) + ("" if port is None else f":{port}")
        self.origin = f"{parts.scheme}://{self.authority}"
        self.path = quote(parts.path, safe="/%:!$&'()*+;=")
        self.is_loopback = bool(re.fullmatch(r"127(\.\d+){3}|::1|(.*\.)?localhost", self.host))
        # Requests to this machine carry their token unencrypted, which a proxy must not see.
        self.proxy, self.proxy_headers = (None, {}) if self.is_loopback else _find_proxy(parts.scheme, self.authority)
        self.may_share = not (self.path or self.proxy)


def _find_proxy(scheme: str, authority: str) -> tuple[str | None, dict[str, str]]:
    """Return the URL of the environment's proxy for a server, and the headers for it. The URL has no password, because errors show it."""
    proxies = getproxies()
    if not (proxy := proxies.get(scheme) or proxies.get("all")) or proxy_bypass(authority):
        return None, {}
    url = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
    if url.scheme not in ("http", "https"):
        raise ValueError(f"the proxy for {authority} is not an HTTP or HTTPS proxy: set another one, or add the host to NO_PROXY")
    login = base64.b64encode(unquote_to_bytes(f"{url.username}:{url.password or ''}")).decode()
    return f"{url.scheme}://{url.netloc.rpartition('@')[2]}", {"proxy-authorization": f"Basic {login}"} if url.username else {}
