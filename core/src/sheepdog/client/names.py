"""Finds the vids of one name without reading the inodes of all others."""

from __future__ import annotations

from sheepdog.client.admin import FLAG_RECYCLE_VID, Call, cluster_info, vid_bitmaps
from sheepdog.client.orders import settings
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.settings import RENAMED
from sheepdog.model.vid_lists import unpack_numbers

FEW_VDIS = 64  # up to this many, reading all inodes is cheap


def vids_named(call: Call, name: bytes) -> list[int]:
    """The vids of the vdi and its snapshots, ascending; may include other vdis, but no deleted ones.

    :raises RequestError: refused.
    """
    used, deleted = vid_bitmaps(call)
    vids: list[int] = list(used.without(deleted))
    if len(vids) <= FEW_VDIS or cluster_info(call).flags & FLAG_RECYCLE_VID:
        return vids
    # Vids are allocated upwards from the hash of the name and never freed, so those of a name are in one run. The
    # exceptions are vdis that were renamed to it.
    first = vdi_hash(name) or 1
    end = used.first_clear(first)
    if end is None:
        return vids
    strays = unpack_numbers(settings(call, RENAMED).get(name, (0, ""))[1])
    return [vid for vid in vids if first <= vid < end or vid in strays]
