"""An upload service in Django, on the volume of data.vol in the current directory. It needs uploads.py.

Run it with: gunicorn --workers 2 --threads 4 django_app:app
In a project of your own, keep the view and the route, and drop the last two lines.
"""

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.http import require_http_methods
from uploads import Refused, failure, path_of, put_options

import volgraph

vol = volgraph.connect_sync("data.vol", lazy=True)  # lazy: the service also starts while the servers are down


def store(request, number):
    options = put_options(request.headers, accepts_chunks=False)  # under WSGI, a chunked request reads as empty
    version = vol.put(path_of(number), request, parents=True, **options)
    return HttpResponse("stored\n", headers={"ETag": f'"{version}"'})


def load(number):
    with vol.open(path_of(number)) as file:
        return HttpResponse(file.read(), "application/octet-stream", headers={"ETag": f'"{file.version}"'})


@require_http_methods(["GET", "PUT"])
def document(request, number):
    try:
        return store(request, number) if request.method == "PUT" else load(number)
    except (Refused, OSError) as error:
        body, status = failure(error)
        return HttpResponse(body, status=status)


urlpatterns = [path("<int:number>", document)]

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["localhost", "127.0.0.1"])
app = get_wsgi_application()
