"""Lists a bucket, whatever else people have stored in it.

The library rejects a whole page of a listing if one key has ``//``, a segment ``.`` or ``..``, or a
control character. It cannot ask for a shorter page, so the backups before such a key are out of its
reach. For S3, it then only signs the requests, and this module reads the responses.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote, urlencode

from kvorum._operations.backup.errors import ArchiveAccessError
from kvorum._operations.backup.object_store import STALL_SECONDS

# Imported inside the functions, because the library is installed only where backups are used.
if TYPE_CHECKING:
    from urllib.request import OpenerDirector
    from xml.etree.ElementTree import Element

    from obstore.store import ObjectStore, S3Store

LIST_PAGE_SIZE: Final = 500
"""Number of names to process without a pause. This takes a few milliseconds."""
_REJECTED_PAGE: Final = re.compile("empty path segment|Error parsing Path|invalid list response")
"""The library's errors for a page with an odd key. It has no type for them."""
_ODD_NAME: Final = re.compile(r"(^|/)\.{0,2}(/|$)|[\x00-\x1f\x7f]")
_NOT_XML: Final = re.compile(r"[\x00-\x08\x0b-\x1f]|&#(x0*1?[\dA-Fa-f]|0*[12]?\d|0*3[01]);")
"""Control characters, which stores send although XML forbids them."""
_PRIVATE_USE: Final = 0xF0000
"""While the XML is parsed, control characters are moved to the code points from here on."""
_SIGNATURE_LIFETIME: Final = timedelta(minutes=15)
_MAX_PAGE_BYTES: Final = 16 << 20
"""A page has at most 1,000 keys of 1,024 bytes, each of which may be escaped."""


class StoredObjectInfo(NamedTuple):
    """An object as listed by the store. ``time`` is when the store received it, by the store's
    clock."""

    name: str
    size: int
    time: float


async def list_directories(store: ObjectStore) -> list[str]:
    """Return the names of the directories at the top of an archive."""
    import obstore

    try:
        prefixes = list((await obstore.list_with_delimiter_async(store))["common_prefixes"])
        return [prefix.rpartition("/")[2] for prefix in prefixes]
    except Exception as error:
        s3 = _require_s3(store, error)
    root = _get_root(s3)
    return [
        (prefix.text or "").removeprefix(root).removesuffix("/")
        async for page in _fetch_pages(s3, {"prefix": root, "delimiter": "/"})
        for prefix in page.iterfind("{*}CommonPrefixes/{*}Prefix")
    ]


async def list_objects(
    store: ObjectStore, directory: str, after: str
) -> AsyncIterator[list[StoredObjectInfo]]:
    """List everything in a directory, except the names up to ``after``, and odd ones."""
    seen = set[str]()
    async for page in _list_with_repeats(store, directory, after):
        # The library drops a slash at the end of a key, which gives the name of a directory, or of
        # the object before it.
        objects = []
        for info in page:
            if (
                info.name.startswith(f"{directory}/")
                and info.name not in seen
                and info.name > after
            ):
                seen.add(info.name)
                objects.append(info)
        if objects:
            yield objects


async def _list_with_repeats(
    store: ObjectStore, directory: str, after: str
) -> AsyncIterator[list[StoredObjectInfo]]:
    import obstore

    try:
        async for page in obstore.list(
            store, f"{directory}/", offset=after or None, chunk_size=LIST_PAGE_SIZE
        ):
            yield [
                StoredObjectInfo(meta["path"], meta["size"], meta["last_modified"].timestamp())
                for meta in page
            ]
        return
    except Exception as error:
        s3 = _require_s3(store, error)
    root = _get_root(s3)
    query = {"prefix": f"{root}{directory}/"} | ({"start-after": root + after} if after else {})
    async for document in _fetch_pages(s3, query):
        yield [
            StoredObjectInfo(
                name,
                int(entry.findtext("{*}Size", "")),
                datetime.fromisoformat(entry.findtext("{*}LastModified", "")).timestamp(),
            )
            for entry in document.iterfind("{*}Contents")
            if not _ODD_NAME.search(name := _get_text(entry, "Key").removeprefix(root))
        ]


def _require_s3(store: ObjectStore, error: Exception) -> S3Store:
    """Return the store if this module can get past the library's ``error``. Otherwise, raise."""
    from obstore.store import S3Store

    if not _REJECTED_PAGE.search(str(error)):
        raise error
    if isinstance(store, S3Store):
        return store
    # The library cannot sign a listing for other stores.
    if (key := re.search(r'Path "(.*?)"(?: contained|:)', str(error), re.DOTALL)) is None:
        raise error
    raise ArchiveAccessError(
        f"the object {key[1]!r} has a name that prevents a listing. Rename or delete it"
    ) from None


def _get_root(store: S3Store) -> str:
    return f"{store.prefix}/" if store.prefix else ""


async def _fetch_pages(store: S3Store, query: dict[str, str]) -> AsyncIterator[Element]:
    """Yield the responses to S3's request ListObjectsV2."""
    bucket_url = (await _sign_request(store, {})).partition("?")[0].removesuffix("/")
    opener = await asyncio.to_thread(_build_opener, store.client_options or {})
    query = query | {"list-type": "2"}
    while True:
        # The library signs its endpoint with a slash appended, which ends up in the fragment.
        url = f"{bucket_url}?{urlencode(query, quote_via=quote)}#"
        config = {"endpoint": url, "aws_endpoint_url_s3": url, "virtual_hosted_style_request": True}
        signed_url = await _sign_request(store, config)
        page = await asyncio.to_thread(_fetch_page, opener, signed_url)
        yield page
        if not (token := _get_text(page, "NextContinuationToken")):
            if _get_text(page, "IsTruncated") == "true":
                raise ArchiveAccessError("the store has sent only a part of the listing")
            return
        query["continuation-token"] = token


async def _sign_request(store: S3Store, changes: dict[str, Any]) -> str:
    import obstore
    from obstore.store import S3Store

    config: Any = {**store.config, **changes}
    bucket = S3Store(
        config=config, client_options=store.client_options, retry_config=store.retry_config
    )
    return await obstore.sign_async(bucket, "GET", "", _SIGNATURE_LIFETIME)


def _build_opener(options: Any) -> OpenerDirector:
    """``options`` are those of the library's client."""
    from urllib.request import HTTPSHandler, ProxyHandler, build_opener

    context = ssl.create_default_context()
    if certificates := options.get("root_certificate"):
        context.load_verify_locations(cadata=certificates.decode("ascii", "ignore"))
    if str(options.get("allow_invalid_certificates")).lower() in ("true", "1"):
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    proxy = options.get("proxy_url")
    proxies = ProxyHandler({"http": proxy, "https": proxy} if proxy else None)
    return build_opener(proxies, HTTPSHandler(context=context))


def _fetch_page(opener: OpenerDirector, url: str) -> Element:
    from xml.etree.ElementTree import fromstring

    with opener.open(url, timeout=STALL_SECONDS) as response:
        text = response.read(_MAX_PAGE_BYTES).decode(errors="replace")
    page = fromstring(_NOT_XML.sub(_hide_control_character, text))
    if not page.tag.endswith("ListBucketResult"):
        raise ArchiveAccessError("the store's response is not a listing")
    return page


def _hide_control_character(match: re.Match[str]) -> str:
    if (number := match[1]) is None:
        return chr(_PRIVATE_USE + ord(match[0]))
    return chr(_PRIVATE_USE + (int(number[1:], 16) if number[0] == "x" else int(number)))


def _get_text(parent: Element, tag: str) -> str:
    controls = {_PRIVATE_USE + code: code for code in range(32)}
    return parent.findtext(f"{{*}}{tag}", "").translate(controls)
