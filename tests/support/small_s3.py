"""A small S3 server on loopback that injects faults. It has one bucket, and needs only the standard library."""

import hashlib
import html
import os
import re
import sys
import threading
import time
from base64 import b64encode
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

KEY_ID, SECRET = "test-key-id", "test-secret-key"
BUCKET = "test"


def follow_options(endpoint, workdir, prefix):
    """Return the keywords of a `Follow` node that writes below `prefix`, with dummy keys from a file in `workdir`."""
    if not (credentials := workdir / "credentials").exists():
        credentials.touch(0o600)
        credentials.write_text(f"AWS_ACCESS_KEY_ID={KEY_ID}\nAWS_SECRET_ACCESS_KEY={SECRET}\n")
    return {"url": f"s3://{BUCKET}/{prefix}", "endpoint": endpoint, "credentials_file": str(credentials)}


class Object(NamedTuple):
    key: str
    data: bytes
    metadata: dict
    etag: str
    modified: float = 0.0


class Request(NamedTuple):
    method: str
    key: str
    query: dict
    headers: dict
    """The names are in lower case."""
    body: bytes


class Refusal(Exception):
    """An error reply. The arguments are the HTTP status and S3's error code."""


class SmallS3(ThreadingHTTPServer):
    """Serves inside a `with` block. It checks the key id of a request, but not the signature."""

    request_queue_size = 128

    def __init__(self, workdir):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.workdir, self.endpoint = workdir, f"http://127.0.0.1:{self.server_port}"
        self.objects, self.uploads, self.lock = {}, {}, threading.Lock()
        self.requests = []
        """All requests so far, without their bodies."""
        self.fault = lambda request: None
        """May return a status and an error code, which refuse the request."""
        self.normalize = lambda key: key
        """Keys with the same result name one object."""
        self.body_limit = None
        """The number of bytes of an object after which a download's connection is closed."""
        self.archived = set()
        """The etags of the objects that can be neither read nor copied."""
        self.page_size = 1000
        self.clock = time.time
        self.copy_polls = 0
        """The number of reads for which a copy stays empty, as on Azure. It fails if its source changes meanwhile."""
        self._pending = {}

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *exception):
        self.shutdown()
        self.server_close()

    def handle_error(self, request, address):
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, address)

    def options(self, prefix):
        return follow_options(self.endpoint, self.workdir, prefix)

    def store(self, key, data, metadata=(), etag=None):
        """Create or replace an object, and return its etag."""
        self.objects[self.normalize(key)] = stored = Object(
            key, data, dict(metadata), etag or _etag(data), self.clock()
        )
        return stored.etag

    # --- operations, which return the status, the headers and the body of the reply -----------------------------------

    def execute(self, request):
        method, key, query, headers, body = request
        if f"Credential={KEY_ID}/" not in headers.get("authorization", ""):
            raise Refusal(403, "InvalidAccessKeyId")
        checksum = headers.get("x-amz-checksum-sha256")
        if checksum and checksum != b64encode(hashlib.sha256(body).digest()).decode():
            raise Refusal(400, "BadDigest")
        if "uploads" in query or "uploadId" in query:
            return self._multipart(request)
        if "delete" in query:
            keys = [html.unescape(each) for each in re.findall(r"<Key>(.*?)</Key>", body.decode(), re.S)]
            for each in keys:
                self.objects.pop(self.normalize(each), None)
            return 200, {}, _xml("DeleteResult", *(_xml("Deleted", Key=each) for each in keys))
        if method == "DELETE":
            self.objects.pop(self.normalize(key), None)
            return 204, {}, b""
        if not key:
            return self._list(query)
        return self._put(request) if method == "PUT" else self._get(request)

    def _find(self, key, with_contents=True):
        if (found := self.objects.get(self.normalize(key))) is None:
            raise Refusal(404, "NoSuchKey")
        if with_contents and found.etag in self.archived:
            raise Refusal(403, "InvalidObjectState")
        return found

    def _advance_copy(self, key):
        source, empty, polls = self._pending.pop(key)
        if polls:
            self._pending[key] = source, empty, polls - 1
        elif self.objects.get(source.key) is source and self.objects.get(key) is empty:
            self.store(key, source.data, source.metadata)

    def _get(self, request):
        if request.key in self._pending:
            self._advance_copy(request.key)
        found = self._find(request.key, request.method == "GET")
        if request.headers.get("if-match", found.etag) != found.etag:
            raise Refusal(412, "PreconditionFailed")
        headers = {"ETag": found.etag, "Last-Modified": formatdate(found.modified, usegmt=True), **found.metadata}
        if not (span := re.fullmatch(r"bytes=(\d+)-(\d*)", request.headers.get("range", ""))):
            return 200, headers, found.data
        start, size = int(span[1]), len(found.data)
        if not (data := found.data[start : int(span[2] or size) + 1]):
            raise Refusal(416, "InvalidRange")
        return 206, {**headers, "Content-Range": f"bytes {start}-{start + len(data) - 1}/{size}"}, data

    def _put(self, request):
        if source := request.headers.get("x-amz-copy-source"):
            old = self._find(_key_of(source))
            etag = self.store(request.key, b"" if self.copy_polls else old.data, old.metadata)
            if self.copy_polls:
                self._pending[request.key] = old, self.objects[request.key], self.copy_polls
            return 200, {}, _xml("CopyObjectResult", ETag=etag)
        if "if-none-match" in request.headers and self.normalize(request.key) in self.objects:
            raise Refusal(412, "PreconditionFailed")
        return 200, {"ETag": self.store(request.key, request.body, _metadata(request))}, b""

    def _list(self, query):
        prefix, entries = query.get("prefix", ""), {}
        after = query.get("continuation-token") or query.get("marker") or query.get("start-after", "")
        for key, data, _, etag, _ in list(self.objects.values()):
            if not key.startswith(prefix):
                continue
            if query.get("delimiter") and (end := key.find("/", len(prefix)) + 1):
                entries[key[:end]] = _xml("CommonPrefixes", Prefix=key[:end])
            else:
                entries[key] = _xml("Contents", Key=key, Size=len(data), ETag=etag, LastModified="2026-01-01T00:00:00Z")
        rest = sorted(key for key in entries if key > after)
        page = rest[: self.page_size]
        more = {"IsTruncated": "true", "NextContinuationToken": page[-1]} if page != rest else {}
        return 200, {}, _xml("ListBucketResult", *map(entries.get, page), **more)

    def _multipart(self, request):
        if "uploads" in request.query:
            self.uploads[upload := os.urandom(8).hex()] = _metadata(request), {}
            return 200, {}, _xml("InitiateMultipartUploadResult", UploadId=upload)
        if (upload := request.query["uploadId"]) not in self.uploads:
            raise Refusal(404, "NoSuchUpload")
        metadata, parts = self.uploads[upload]
        if request.method == "PUT":
            parts[int(request.query["partNumber"])] = request.body
            checksums = {name: value for name, value in request.headers.items() if name.startswith("x-amz-checksum-")}
            return 200, {"ETag": _etag(request.body), **checksums}, b""
        del self.uploads[upload]
        if request.method == "DELETE":
            return 204, {}, b""
        etag = self.store(request.key, b"".join(map(parts.get, sorted(parts))), metadata, f'"{upload}-{len(parts)}"')
        return 200, {}, _xml("CompleteMultipartUploadResult", Key=request.key, ETag=etag)


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *args):
        pass

    def respond(self):
        server, request = self.server, self.read_request()
        server.requests.append(request._replace(body=b""))
        try:
            if fault := server.fault(request):
                raise Refusal(*fault)
            with server.lock:
                status, headers, body = server.execute(request)
        except Refusal as refusal:
            status, headers, body = refusal.args[0], {}, _xml("Error", Code=refusal.args[1])
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if request.method != "HEAD":
            sent = self.wfile.write(body[: server.body_limit] if "ETag" in headers else body)
            self.close_connection |= sent < len(body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond

    def read_request(self):
        url, headers = urlsplit(self.path), {name.lower(): value for name, value in self.headers.items()}
        length = int(headers.get("content-length", 0))
        if len(body := self.rfile.read(length)) < length:
            raise ConnectionResetError
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        return Request(self.command, _key_of(url.path), query, headers, body)


def _key_of(path):
    return unquote(path).lstrip("/").partition("/")[2]


def _etag(data):
    return f'"{hashlib.md5(data).hexdigest()}"'


def _metadata(request):
    return {name: value for name, value in request.headers.items() if name.startswith("x-amz-meta-")}


def _xml(tag, *elements, **fields):
    texts = "".join(f"<{name}>{html.escape(str(value))}</{name}>" for name, value in fields.items())
    return f"<{tag}>{texts}".encode() + b"".join(elements) + f"</{tag}>".encode()
