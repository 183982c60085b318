# Stands in for the base class of Proxmox VE, with only what the plugin inherits or uses.
package PVE::Storage::Plugin;

use v5.36;

our @SHARED_STORAGE;

sub PVE::Storage::APIVER { return 0 + (($ENV{STAND_IN_API} // 15) =~ /(\d+)/)[0] }

sub find_free_diskname ($class, $storeid, $scfg, $vmid, @) {
    my %used = map { ($_->{volid} =~ /-disk-(\d+)$/ ? $1 : '') => 1 } $class->list_images($storeid, $scfg, $vmid)->@*;
    my ($free) = grep { !$used{$_} } 0 .. keys %used;
    return "vm-$vmid-disk-$free";
}

1;
