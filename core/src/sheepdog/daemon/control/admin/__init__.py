"""The operator's commands and queries: format, shutdown, weights, disks and information.

Other packages use ``admin.Admin``, ``info.Info`` and ``disks.DiskOperations``, whose methods answer opcodes. This
package may use every other one.
"""
