"""Realistic bugs, planted in the plugins of `tests/support/kit/plugins.py`."""

import errno
import os
import zlib

import attrs

from tests.support.kit.plugins import Cache, Compressor, NoCase, Retention, Store, Stripe, ZeroSplitter
from volgraph import fail
from volgraph.graph import ObjectsChanged, Placement, read_in_full

BUGS = {}
"""Maps each class to the stage of `check_translator` that must find it, and to a contract or an invariant."""


def found_by(stage, name):
    def register(cls):
        BUGS[cls] = stage, name
        return cls

    return register


# --- a cache ----------------------------------------------------------------------------------------------------------


@found_by("contracts", "repeated_read_reflects_every_data_fop")
class CacheIgnoresTruncate(Cache):
    def watches(self, fop, target):
        return fop != "truncate"


@found_by("contracts", "repeated_read_reflects_every_data_fop")
class CacheIgnoresTruncatingOpen(Cache):
    def watches(self, fop, target):
        return fop != "open"


@found_by("contracts", "repeated_read_reflects_change_whose_reply_was_lost")
class CacheInvalidatesOnlyOnSuccess(Cache):
    async def around(self, change, apply):
        reply = await apply()
        self.invalidate(change)
        return reply


@found_by("contracts", "hundreds_of_files_keep_their_own_contents")
class CacheCrashesOnEviction(Cache):
    def evict(self):
        self.pages.pop(0)


@found_by("two-clients", "no-stale-reads")
class CacheIgnoresOtherClients(Cache):
    def notify(self, event):
        if not isinstance(event, ObjectsChanged):
            super().notify(event)


# --- a compressor -----------------------------------------------------------------------------------------------------


@found_by("contracts", "large_unaligned_writes_read_back_intact")
class CompressorAssumesThatDataShrinks(Compressor):
    def encode(self, header, index, data):
        return b"r" + data if len(data) <= 1024 else b"z" + zlib.compress(data).ljust(len(data), b"\0")[: len(data)]


@found_by("contracts", "undecodable_data_is_ebadmsg_or_euclean")
class CompressorLeaksZlibError(Compressor):
    def damaged(self, error):
        return error


@found_by("contracts", "undecodable_data_is_ebadmsg_or_euclean")
class CompressorReportsDamageAsEio(Compressor):
    def damaged(self, error):
        return fail(errno.EIO, str(error))


@found_by("contracts", "truncate_shrinks_file_or_extends_it_with_zeros")
class CompressorStripsZerosAsPadding(Compressor):
    def decode(self, header, index, stored):
        return super().decode(header, index, stored.rstrip(b"\0"))


@found_by("contracts", "written_zeros_replace_data_and_extend_the_file")
class CompressorSkipsZeros(Compressor):
    async def writev(self, call, fd, data, offset, flags=0):
        is_blank = len(data) >= 4096 and not any(data)
        reply = await super().writev(call, fd, b"" if is_blank else data, offset, flags)
        return attrs.evolve(reply, count=len(data)) if is_blank else reply


# --- a store ----------------------------------------------------------------------------------------------------------


@found_by("contracts", "path_store_behaves_like_dictionary")
class StoreDeletesByPattern(Store):
    async def delete(self, path):
        self.sql("DELETE FROM f WHERE path LIKE ?", path)


@found_by("contracts", "path_store_behaves_like_dictionary")
class StoreListsByBarePrefix(Store):
    async def list(self, directory):
        return [path for path in await super().list("") if path.startswith(directory)]


@found_by("contracts", "path_store_behaves_like_dictionary")
class StoreTakesEmptyForMissing(Store):
    async def get(self, path):
        if data := await super().get(path):
            return data
        raise FileNotFoundError(path)


@found_by("contracts", "path_store_commits_each_change_before_returning")
class StoreNeverCommits(Store):
    def sql(self, text, *values):
        return self.db.execute(text, values).fetchall()


@found_by("contracts", "path_store_commits_each_change_before_returning")
class StoreCommitsOnlyAtStop(StoreNeverCommits):
    def close(self):
        self.db.commit()
        super().close()


# --- a policy hook ----------------------------------------------------------------------------------------------------


@found_by("leg", "heal-converges")
class HookRefusesHeals(Retention):
    async def around(self, change, apply):
        if self.forbids(change):
            raise fail(errno.EPERM)
        return await apply()


@found_by("leg", "acked-writes-kept")
class HookRefusesAfterApplying(Retention):
    async def around(self, change, apply):
        reply = await apply()
        if self.forbids(change) and not change.call.internal:
            raise fail(errno.EPERM)
        return reply


@found_by("contracts", "inline_contents_match_plain_reads_and_writes")
class HookCrashesOnNewFile(Retention):
    def forbids(self, change):
        return change.old.is_file and super().forbids(change)


# --- a name filter ----------------------------------------------------------------------------------------------------


@found_by("leg", "write /F")
class FilterClaimsToFitInAReplica(NoCase):
    def placement(self):
        return Placement()


@found_by("contracts", "UnicodeDecodeError")
class FilterAssumesUtf8(NoCase):
    def fold(self, name):
        return name.decode().casefold()


@found_by("contracts", "lookup_on_unreachable_brick_is_enotconn")
class FilterTakesOutageForMissingName(NoCase):
    async def lookup(self, call, loc):
        try:
            return await self.child.lookup(call, await self.stored(loc))
        except OSError as error:
            raise fail(errno.ENOENT if error.errno == errno.ENOTCONN else error.errno) from None


@found_by("above-trash", "available")
class FilterHidesTheTrash(NoCase):
    async def lookup(self, call, loc):
        if loc.name.lower().startswith(b".trash"):  # meant for the clutter of desktops, such as .Trash-1000
            raise fail(errno.ENOENT)
        return await self.child.lookup(call, await self.stored(loc))


@found_by("contracts", "conditional_rename_replaces_only_the_expected_file")
class FilterDropsConditionOfRename(NoCase):
    def features(self, inherited):
        return inherited.only()

    async def rename(self, call, old, new):
        return await super().rename(call.with_xdata(None), old, new)


# --- a striping cluster -----------------------------------------------------------------------------------------------


@found_by("contracts", "large_synced_file_survives_power_loss")
class StripeSyncsOnlyFirstChild(Stripe):
    on_all = Stripe.on_all - {"fsync"}


@found_by("contracts", "truncation_discards_every_part_of_a_large_file")
class StripeTruncatesOnlyFirstChild(Stripe):
    on_all = Stripe.on_all - {"truncate", "ftruncate"}


@found_by("contracts", "read_across_large_hole_returns_zeros")
class StripeDoesNotPadHoles(Stripe):
    async def read_piece(self, child, call, fd, size, offset):
        return bytes(await read_in_full(child, call, fd, size, offset))


@found_by("leg", "heal-converges")
class StripeChecksumsOnlyFirstChild(Stripe):
    refused = ("seek", "copy_file_range")


# --- a translator that turns zeros into holes -------------------------------------------------------------------------


@found_by("contracts", "fd_opened_with_o_append_writes_at_eof")
class ZeroSplitterSplitsAppends(ZeroSplitter):
    def appends(self, fd, flags):
        return False


@found_by("contracts", "write_with_o_append_flag_ignores_offset")
class ZeroSplitterIgnoresAppendFlagOfWrite(ZeroSplitter):
    def appends(self, fd, flags):
        return fd.flags & os.O_APPEND


@found_by("contracts", "runs_of_zeros_extend_and_overwrite_like_other_data")
class ZeroSplitterKeepsOldData(ZeroSplitter):
    async def punch(self, call, fd, offset, size):
        """Assume that the range is a hole already."""


@found_by("contracts", "runs_of_zeros_extend_and_overwrite_like_other_data")
class ZeroSplitterDropsTrailingZeros(ZeroSplitter):
    def is_hole(self, block, is_last):
        return block == bytes(4096)
