# Stands in for the cluster file system of Proxmox VE.
package PVE::Cluster;

use v5.36;

sub check_cfs_quorum () { return !$ENV{STAND_IN_NO_QUORUM} || die "there is no quorum\n" }

1;
