from contextlib import closing

import pytest

from tests.support.reader import Reader


@pytest.fixture
def reader(tmp_path):
    with closing(Reader(tmp_path)) as reader:
        yield reader
