"""Which part of the control plane answers each request of the original protocol."""

from __future__ import annotations

from sheepdog.daemon.control.admin.admin import Admin
from sheepdog.daemon.control.admin.disks import DiskOperations
from sheepdog.daemon.control.admin.info import Info
from sheepdog.daemon.control.catalog.attributes import Attributes
from sheepdog.daemon.control.catalog.locks import Locks
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.wire.opcodes import Op


def register_classic(
    dispatcher: Dispatcher,
    vdis: Vdis,
    locks: Locks,
    attributes: Attributes,
    admin: Admin,
    info: Info,
    disks: DiskOperations,
) -> None:
    for opcode, handler in (
        (Op.READ_VDIS, info.read_vdis),
        (Op.READ_DEL_VDIS, info.read_del_vdis),
        (Op.GET_CLUSTER_DEFAULT, info.cluster_default),
        (Op.GET_NODE_LIST, info.node_list),
        (Op.CLUSTER_INFO, info.cluster_info),
        (Op.GET_VDI_COPIES, info.vdi_copies),
        (Op.GET_STORE_LIST, info.store_list),
        (Op.STAT_RECOVERY, info.stat_recovery),
        (Op.STAT, info.stat),
        (Op.GET_LOGLEVEL, info.get_log_level),
        (Op.SET_LOGLEVEL, info.set_log_level),
        (Op.GET_RECOVERY, info.get_throttle),
        (Op.SET_RECOVERY, info.set_throttle),
        (Op.GET_VNODES, info.get_vnodes),
        (Op.FLUSH_DEL_CACHE, info.success),
        (Op.DELETE_CACHE, info.success),
    ):
        dispatcher.fast(opcode, handler)
    for opcode, task in (
        (Op.NEW_VDI, vdis.new_vdi),
        (Op.DEL_VDI, vdis.del_vdi),
        (Op.GET_VDI_INFO, vdis.get_vdi_info),
        (Op.DISCARD_OBJ, vdis.discard_obj),
        (Op.LOCK_VDI, locks.lock_vdi),
        (Op.RELEASE_VDI, locks.release_vdi),
        (Op.INODE_COHERENCE, locks.inode_coherence),
        (Op.VDI_STATE_CHECKPOINT_CTL, locks.checkpoint_ctl),
        (Op.GET_VDI_ATTR, attributes.get_vdi_attr),
        (Op.MAKE_FS, admin.make_fs),
        (Op.SHUTDOWN, admin.shutdown),
        (Op.KILL_NODE, admin.kill_node),
        (Op.FORCE_RECOVER, admin.force_recover),
        (Op.ENABLE_RECOVER, admin.enable_recover),
        (Op.DISABLE_RECOVER, admin.disable_recover),
        (Op.CLEANUP, admin.cleanup),
        (Op.COMPLETE_RECOVERY, admin.complete_recovery),
        (Op.ALTER_CLUSTER_COPY, admin.alter_cluster_copy),
        (Op.ALTER_VDI_COPY, admin.alter_vdi_copy),
        (Op.NOTIFY_VDI_ADD, admin.notify_vdi_add),
        (Op.NOTIFY_VDI_DEL, admin.notify_vdi_del),
        (Op.REWEIGHT, admin.reweight),
        (Op.SET_VNODES, admin.set_vnodes),
        (Op.STAT_CLUSTER, info.stat_cluster),
        (Op.STAT_SHEEP, info.stat_sheep),
        (Op.GET_OBJ_LIST, info.object_list),
        (Op.GET_HASH, info.get_hash),
        (Op.EXIST, info.exist),
        (Op.OIDS_EXIST, info.oids_exist),
        (Op.REPAIR_REPLICA, info.repair_replica),
    ):
        dispatcher.task(opcode, task)
    for opcode, task in ((Op.MD_INFO, disks.md_info), (Op.MD_PLUG, disks.md_plug), (Op.MD_UNPLUG, disks.md_unplug)):
        dispatcher.task(opcode, task, force=disks.in_any_status)
