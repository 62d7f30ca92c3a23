"""The rules of HTTP for an upload service, which are the same in every framework. See docs/guide/web-services.md.

An upload with                                    has this result
If-Match and one ETag                             replaces only that version; otherwise 412
If-None-Match: *                                  only creates the file; otherwise 412
another precondition, as If-Match: *, or several  412
Content-Range, as from `curl -C`                  400, because the part would replace the whole file
neither Content-Length nor chunks                 411
"""

import logging

import volgraph

DIRECTORIES = 4096  # never change this once you have files, or the service will not find them


class Refused(Exception):
    """Holds the body and status of a response."""


def path_of(number):
    return f"/{number % DIRECTORIES}/{number}"


def put_options(headers, accepts_chunks=True):
    """Translate request headers into `size` and `if_version`."""
    if "Content-Range" in headers:
        raise Refused("send the whole file\n", 400)
    match headers.get("Content-Length", ""), headers.get("Transfer-Encoding"):
        case length, None if length.isdecimal():
            size = int(length)
        case "", "chunked" if accepts_chunks:
            size = None
        case _:
            raise Refused("send Content-Length\n", 411)
    names = ("If-Match", "If-None-Match", "If-Unmodified-Since", "If")
    match [(name, headers[name]) for name in names if name in headers]:
        case []:
            return {"size": size}
        case [("If-Match", etag)]:
            return {"size": size, "if_version": etag.strip('"')}
        case [("If-None-Match", "*")]:
            return {"size": size, "if_version": None}
    raise Refused("unsupported precondition\n", 412)


def failure(error):
    """Return the body and status for an error."""
    match error:
        case Refused():
            return error.args
        case volgraph.VersionConflictError():
            return "changed\n", 412
        case FileNotFoundError():
            return "not found\n", 404
    logging.warning("%r", error)
    return "try again\n", 503
