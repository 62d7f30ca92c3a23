"""Load Parquet files on a volume as a Hugging Face dataset, and print its rows. It needs the package `datasets`.

Run it with: python huggingface_dataset.py SPEC '/tables/*.parquet'
"""

import sys

from datasets import load_dataset


def load(spec: str, pattern: str, *, streaming: bool = True):
    return load_dataset(
        "parquet",
        split="train",
        # `datasets` drops the spec from the URLs that it builds, so it must be a storage option.
        data_files=f"volgraph://{pattern}",
        storage_options={"spec": spec},
        streaming=streaming,
        # It caches files by URL, and would otherwise return the rows of an earlier version, or of another volume.
        download_mode=None if streaming else "force_redownload",
    )


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: python huggingface_dataset.py SPEC PATTERN")
    for row in load(*sys.argv[1:]):
        print(row)
