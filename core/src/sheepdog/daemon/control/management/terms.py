"""What a tenant may ask for: names, layouts, limits, labels, cache modes and attachments (docs/tenants.md).

Each method refuses by raising, or returns what is to be stored. None of them awaits, so a caller that holds the
cluster-wide lock decides on the present state.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.catalog.retained import RetainedVolumes
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.management.listing import Listing, is_hidden
from sheepdog.errors import InvalidParameters, VdiExists, VdiNotFound
from sheepdog.management.errors import Changed, NotPermitted
from sheepdog.model import labels, names
from sheepdog.model.attachments import Attachments, TenantHosts
from sheepdog.model.disk_classes import ANY, class_name
from sheepdog.model.inode import InodeHeader
from sheepdog.model.plural import plural
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.rates import Rate, imposed_rate, pack_tenants_rate, unpack_rate
from sheepdog.model.schedule import Schedule
from sheepdog.model.scopes import Scope
from sheepdog.model.settings import (
    CACHE,
    FORMER,
    IDENTITY,
    INCOMPLETE,
    LABELS,
    LIMIT,
    STREAM_RESTORE,
    TENANT_CACHE,
    TENANT_HOSTS,
    TENANT_LABELS,
    TOKEN,
    WRITE_BACK,
    Change,
)
from sheepdog.model.sizes import format_size
from sheepdog.model.tokens import Token, unpack_token
from sheepdog.toolkit.volume_info import decode_name

OBJECT_SHIFT_MAX = 24  # larger objects raise the memory that every node must allow for a request
CEILING_BURST_S = 1.0
FORMER_NAMES_MAX = 16  # of one volume


class Terms:
    """The rules for a restricted scope."""

    def __init__(self, vdis: Vdis, listing: Listing, retained: RetainedVolumes, clock: Clock) -> None:
        self._state = vdis.state
        self._settings = vdis.settings
        self._listing = listing
        self._retained = retained
        self._clock = clock

    def tokens(self, *, expired: bool = False) -> Iterator[Token]:
        """The valid tokens that may change something; with ``expired`` also those that were, and are not revoked."""
        now = self._clock.time()
        for name, setting in self._settings.of(TOKEN).items():
            token = unpack_token(decode_name(name), setting.text)
            if token is not None and token.role == "administrator" and (expired or not token.is_expired(now)):
                yield token

    def labels_of(self, name: bytes) -> dict[str, str]:
        """The present labels of a volume."""
        return labels.unpack(self._settings.text(LABELS, name))

    def identity_of(self, name: bytes) -> bytes:
        """The stable id of a working volume, which the caller has looked up before."""
        identity = self._settings.text(IDENTITY, name)
        if identity is None:
            raise Changed("the volume was renamed or deleted in the meantime")
        return identity.encode()

    # ---- names

    def check_visible(self, scope: Scope, name: bytes, header: InodeHeader | None = None) -> None:
        """:raises VdiNotFound: the name is not that of a volume in the scope."""
        hidden = header is not None and is_hidden(scope, header.is_hypervolume, header.vdi_size)
        if hidden or not self._listing.contains(scope, name):
            raise VdiNotFound(f"there is no volume {decode_name(name)}")

    def check_place(
        self, scope: Scope, name: bytes, its: Mapping[str, str], before: tuple[str, Mapping[str, str]] | None = None
    ) -> None:
        """Checks that a volume with that name and these labels stays in the scope, and enters no other tenant's.

        :param before: the name and the labels that it has had, unless it is new.
        """
        text = decode_name(name)
        if not scope.allows_name(text):
            raise NotPermitted(f"the caller may use only names that begin with {scope.prefix!r}")
        if not labels.matches(its, scope.labels):
            raise NotPermitted(f"the caller's volumes must keep the labels {labels.shown(scope.labels)}")
        for token in self.tokens(expired=True):
            if text.startswith(token.prefix) and labels.matches(its, token.labels):
                other = token.scope
                if not (scope.is_within(other) or other.is_within(scope) or (before and other.contains(*before))):
                    raise NotPermitted("that name or label belongs to another tenant; choose another one")

    def check_new_name(self, scope: Scope, name: bytes, *, had: bool = False) -> None:
        """Checks that the name would attract no client of another volume, and block no work of others.

        :param had: a retained volume returns under its own name, which may be older than the rules for names.
        """
        text, table, contains = decode_name(name), self._state.vdis, self._listing.contains
        if not had or name in names.OWN_NAMES:
            names.check_tenant_name(text, scope.prefix)
        shadows = (one for one in table.ambiguous if name in names.export_bases(one))
        if any(table.has_name(other) and not contains(scope, other) for other in (*names.export_bases(name), *shadows)):
            raise VdiExists(f"the name {text} and that of another volume would be confused in export names")
        if name in self._settings.of(INCOMPLETE):  # an operator's restore or import is about to make it
            raise VdiExists(f"another volume has the name {text}")
        present = self._settings.present_name(name)
        if scope.labels and present != name and not contains(scope, present):
            raise VdiExists(f"another volume still answers to its former name {text}")  # its guests would come here
        if scope.labels and not had and not all(one.was_in(scope) for one in self._retained.named(text)):
            raise VdiExists(f"another volume has the name {text} in the trash")

    def surplus_names(self, name: bytes) -> list[Change]:
        """Removes former names of a volume that is about to be renamed, so that it keeps ``FORMER_NAMES_MAX``.

        A rename rewrites all of them, so their order is lost. The first in the alphabet go.
        """
        return [Change(FORMER, old, None) for old in self._settings.former_names(name)[: 1 - FORMER_NAMES_MAX]]

    # ---- new volumes

    def redundancy(self, scope: Scope, asked: CopyPolicy) -> CopyPolicy:
        """The redundancy of a new volume. ``asked`` has no copies for the default."""
        allowed = [CopyPolicy.parse(text) for text in scope.redundancies]
        default = CopyPolicy(self._state.copies, self._state.copy_policy)
        if not asked.copies and (not allowed or default in allowed):
            return asked
        wanted = asked if asked.copies else allowed[0]
        self.check_redundancy(scope, wanted)
        if wanted != default and wanted.copies > (zones := self._state.ring.zones):
            raise InvalidParameters(
                f"redundancy {wanted} needs {plural(wanted.copies, 'zone')}, and the cluster has {zones} now; "
                "choose less redundancy"
            )
        return wanted

    def check_redundancy(self, scope: Scope, wanted: CopyPolicy) -> None:
        """:raises NotPermitted: the scope has a list without it."""
        if scope.redundancies and wanted not in map(CopyPolicy.parse, scope.redundancies):
            raise NotPermitted(
                f"the caller may use only the redundancy {' or '.join(scope.redundancies)}, not {wanted}"
            )

    def disk_class(self, scope: Scope, asked: str | None, default: str) -> str | None:
        """The class of a new volume; ``None`` for the default."""
        allowed = list(map(class_name, scope.disk_classes))
        if not allowed or (default if asked is None else asked) in allowed:
            return asked
        if asked is None:
            return allowed[0]
        raise NotPermitted(
            f"the caller may use only the disk class {' or '.join(scope.disk_classes)}, not {asked or ANY}"
        )

    def check_object_size(self, shift: int) -> None:
        """:raises NotPermitted: objects of that size would burden the whole cluster."""
        if shift > (most := max(self._state.block_size_shift, OBJECT_SHIFT_MAX)):
            raise NotPermitted(f"the caller may use objects of at most {format_size(1 << most)}")

    def check_size(self, scope: Scope, hyper: bool, size_bytes: int) -> None:
        """:raises NotPermitted: S3 and Swift would take the volume for one of theirs."""
        if is_hidden(scope, hyper, size_bytes):
            raise NotPermitted(f"the caller's hypervolumes must be smaller than {format_size(size_bytes)}")

    def first_limit(self, scope: Scope, imposed: Rate) -> str | None:
        """The limit of a new volume: the operator's limit of the data that it is cloned from, or else the ceiling."""
        rate = replace(imposed, iops=imposed.iops or scope.iops_max, bandwidth=imposed.bandwidth or scope.bandwidth_max)
        return pack_tenants_rate(rate, imposed)

    # ---- settings

    def setting(self, scope: Scope, change: Change) -> list[Change]:
        """What is stored when the tenant changes a setting of one of its volumes."""
        now = self._settings.text(change.subject, change.name)
        if change.subject == LIMIT:
            return [change._replace(text=_limit(scope, now, unpack_rate(change.text)))]
        if change.subject == LABELS:
            return [change, self._labels(scope, change.name, labels.unpack(change.text))]
        if change.subject == CACHE and change.text in (None, WRITE_BACK):
            identity = self.identity_of(change.name)
            if change.text == now:
                return [change]
            if now != self._settings.text(TENANT_CACHE, identity):
                raise NotPermitted("the operator has set the cache mode of this volume")
            return [change, Change(TENANT_CACHE, identity, change.text)]
        if change.subject == INCOMPLETE and change.text is None and (now or STREAM_RESTORE).startswith(STREAM_RESTORE):
            return [change]  # the end of a rollback
        raise NotPermitted(f"the caller may not change the setting {change.subject}")

    def _labels(self, scope: Scope, name: bytes, wanted: Mapping[str, str]) -> Change:
        identity, now = self.identity_of(name), self.labels_of(name)
        own = labels.unpack(self._settings.text(TENANT_LABELS, identity))
        self.check_place(scope, name, wanted, (decode_name(name), now))
        imposed = {key: value for key, value in now.items() if own.get(key) != value}
        if changed := {key: value for key, value in imposed.items() if wanted.get(key) != value}:
            raise NotPermitted(f"the operator has set the label {labels.shown(changed)}")
        if len(wanted) > labels.LABELS_MAX:
            raise InvalidParameters(f"a vdi has at most {labels.LABELS_MAX} labels")
        return Change(TENANT_LABELS, identity, labels.pack({key: wanted[key] for key in wanted if key not in imposed}))

    def attachments(self, name: bytes, before: Attachments | None, after: Attachments | None) -> list[Change]:
        """See ``catalog.attachments.Review``."""
        identity = self.identity_of(name)
        if before is None:
            return [Change(TENANT_HOSTS, identity, None if after is None else TenantHosts(True, after.hosts).pack())]
        own = TenantHosts.unpack(self._settings.text(TENANT_HOSTS, identity))
        imposed = [host for host in before.hosts if host not in own.hosts]
        barred = [host for host in own.hosts if host not in before.hosts]
        if after is None:
            if barred or not own.restricted:
                raise NotPermitted("the operator has restricted this volume, or has detached one of its hosts")
            return [Change(TENANT_HOSTS, identity, None)]
        if imposed and (after.shared != before.shared or not set(imposed) <= set(after.hosts)):
            raise NotPermitted(f"the operator has attached this volume to {', '.join(imposed)}")
        if again := [host for host in barred if host in after.hosts]:
            raise NotPermitted(f"the operator has detached {again[0]} from this volume, and must attach it again")
        hosts = (*barred, *(host for host in after.hosts if host not in imposed))
        return [Change(TENANT_HOSTS, identity, replace(own, hosts=hosts).pack())]

    # ---- for ``Catalog.orders``

    def scope_of(self, schedule: Schedule) -> Scope:
        """The scope in which a tenant's schedule runs now.

        :raises NotPermitted: its tenant has no valid token any more.
        """
        scope = Scope.from_key(schedule.tenant)
        if not schedule.by_token:
            return replace(scope, quota_bytes=schedule.quota_bytes)
        scopes = [token.scope for token in self.tokens() if token.scope.restricted and token.scope.key == scope.key]
        if not scopes:
            raise NotPermitted("the tenant that made the schedule has no valid token")
        return max(scopes, key=lambda one: 1 << 63 if one.quota_bytes is None else one.quota_bytes)


def _limit(scope: Scope, now: str | None, wanted: Rate) -> str | None:
    """The text of a limit that stays within the operator's limit, or else within the ceiling."""
    rate, imposed = unpack_rate(now), imposed_rate(now)
    burst_s = imposed.burst_s if imposed else CEILING_BURST_S if scope.iops_max or scope.bandwidth_max else 0
    for unit, most, old, new in (
        ("requests per second", imposed.iops or scope.iops_max, rate.iops, wanted.iops),
        ("bytes per second", imposed.bandwidth or scope.bandwidth_max, rate.bandwidth, wanted.bandwidth),
        ("seconds of burst", burst_s, rate.burst_s, wanted.burst_s),
    ):
        if most and new != old and not 0 < new <= most:
            raise NotPermitted(f"the operator allows this volume at most {most} {unit}")
    return pack_tenants_rate(wanted, imposed)
