"""The contracts that every translator must keep, as small functions on raw fops. The name of each states its rule.

`contracts()` lists them, for a parametrised test of your own:

    @pytest.mark.anyio
    @pytest.mark.parametrize("contract", contracts(), ids=str)
    async def test_meter_keeps(contract):
        await contract.prove(Meter("meter", [Memory("brick")]))

`volgraph.testing.check` runs them all in one line. A translator may refuse a fop with EOPNOTSUPP if it declares so: it
lists the capability in `loses`, or lacks it in `leaf_capabilities`. The fops that reserve, punch, search, checksum and
copy need no declaration. Every other refusal breaks the contract.

The contracts write every byte value except `a` to `z` into files. Names and xattrs may be any bytes.
"""

from __future__ import annotations

from .attributes import attributes
from .contents import contents
from .contract import Contract
from .directories import directories
from .drift import drift
from .failures import failures
from .locks import locks
from .names import names
from .permissions import permissions
from .sizes import sizes
from .together import together
from .xattrs import xattrs

CHAPTERS = (names, directories, contents, sizes, attributes, drift, xattrs, permissions, locks, together, failures)


def contracts(*, brick: bool = True) -> list[Contract]:
    """Every contract; with `brick=False` only those that clusters keep too."""
    return [each for chapter in CHAPTERS for each in chapter.contracts if brick or not each.brick]
