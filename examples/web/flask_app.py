"""An upload service in Flask, on the volume of data.vol in the current directory. It needs uploads.py.

Run it with: gunicorn --preload --workers 2 --threads 4 flask_app:app
Each worker process connects for itself, and its threads share that connection. gevent workers are not supported.
"""

from flask import Flask, request
from uploads import Refused, failure, path_of, put_options

import volgraph

app = Flask(__name__)
app.register_error_handler(Refused, failure)
app.register_error_handler(OSError, failure)
vol = volgraph.connect_sync("data.vol", lazy=True)  # lazy: the service also starts while the servers are down


@app.put("/<int:number>")
def store(number):
    options = put_options(request.headers, accepts_chunks=request.environ.get("wsgi.input_terminated"))
    version = vol.put(path_of(number), request.stream, parents=True, **options)
    return "stored\n", {"ETag": f'"{version}"'}


@app.get("/<int:number>")
def load(number):
    with vol.open(path_of(number)) as file:
        return file.read(), {"Content-Type": "application/octet-stream", "ETag": f'"{file.version}"'}
