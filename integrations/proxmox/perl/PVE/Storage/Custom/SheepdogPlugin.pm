# The storage type "sheepdog" for Proxmox VE 8 and 9. docs/proxmox.md describes it.
#
# This module translates between the names of Proxmox VE and those of the cluster, decides which host may write, and
# tells QEMU how to connect. The Python package sheepdog_proxmox does the work in the cluster.
#
# SPDX-License-Identifier: Apache-2.0

package PVE::Storage::Custom::SheepdogPlugin;

use v5.36;

use IO::Select ();
use IO::Socket::UNIX ();
use JSON::PP ();
use POSIX ();
use Socket ();

use PVE::Cluster ();
use parent 'PVE::Storage::Plugin';

our @PROGRAM = qw(/usr/lib/sheepdog/bin/python -I -m sheepdog_proxmox);
our $SERVER = $ENV{SHEEPDOG_CONFIG} ? undef : '/run/sheepdog-proxmox/sock';    # it serves the host's own node
our $GUESTS_HERE = '/etc/pve/local';    # has the configurations of the guests that this host owns
our $MONITORS = '/run/qemu-server';

my $API_TESTED = 15;
my $GREETING_S = 2;
my $SOCKET = '/run/sheepdog/nbd.sock';
my $RECONNECT_DELAY_S = 7200;
my $STREAM_FORMAT = 'raw+size';
my $NAME = qr/(vm|base)-([1-9][0-9]*)-([A-Za-z0-9_-]+)/;

# ---- helpers

# Returns all that the handle delivers. A timeout or a cancelled task arrives as an exception from a signal handler,
# and is passed on when the operation has ended, because the caller then releases its locks.
my sub read_answer ($handle, $cancel) {
    my $text = eval { join('', <$handle>) };
    my $interruption = $@;
    if (!defined $text) {
        $cancel->();
        () = <$handle>;
    }
    close $handle;
    return $text // die $interruption;
}

# Returns the answer of the server that server.py describes; undefined if none has taken the request.
my sub ask_server ($operation, $request) {
    my $stream = $SERVER && IO::Socket::UNIX->new(Peer => $SERVER) or return undef;
    return undef if !IO::Select->new($stream)->can_read($GREETING_S) || !sysread($stream, my $greeting, 1);
    send($stream, "$operation $request\n", Socket::MSG_NOSIGNAL) or return undef;
    return read_answer($stream, sub { shutdown($stream, Socket::SHUT_WR) });
}

my sub ask_program ($operation, $request) {
    local $ENV{PATH} = '/usr/sbin:/usr/bin:/sbin:/bin';
    delete local @ENV{qw(IFS CDPATH ENV BASH_ENV)};
    my $pid = open(my $output, '-|', @PROGRAM, $operation, $request)
        or die "cannot run $PROGRAM[0]: $!; install the package sheepdog\n";
    return read_answer($output, sub { kill 'TERM', $pid });
}

# Runs an operation of sheepdog_proxmox, and returns its result. $what completes "cannot ..." in an error.
my sub ask ($what, $operation, %arguments) {
    # The daemons run in taint mode. No shell sees the arguments, and the answer comes from our own program.
    my ($request) = JSON::PP->new->ascii->encode(\%arguments) =~ /\A(.*)\z/s;
    my ($text) = (ask_server($operation, $request) // ask_program($operation, $request)) =~ /\A(.*)\z/s;
    my $answer = eval { JSON::PP->new->decode($text) } or die "cannot $what: sheepdog_proxmox has failed\n";
    print STDERR $answer->{log} if $answer->{log};
    die "cannot $what: $answer->{error}\n" if exists $answer->{error};
    return $answer->{result};
}

# The same for an operation that reads or writes a stream.
my sub ask_with_stream ($stream, $what, $operation, %arguments) {
    local $SERVER;    # only a child process inherits the stream
    my $descriptor = POSIX::dup(fileno $stream) // die "cannot $what: $!\n";    # stays open in the child
    my $done = eval { ask($what, $operation, %arguments, descriptor => 0 + $descriptor); 1 };
    my $error = $@;
    POSIX::close($descriptor);
    die $error if !$done;
    return;
}

# Returns "vm" or "base", the id of the guest that owns the volume, and the rest of the name.
my sub split_name ($volname) {
    my @parts = $volname =~ /\A$NAME\z/
        or die "'$volname' is not a valid name for a Sheepdog volume; use vm-ID-NAME, "
        . "with letters, digits, '-' and '_' in NAME\n";
    return @parts;
}

my sub is_template ($volname) { return (split_name($volname))[0] eq 'base' }

# A name of Proxmox VE has no dot, so the volumes of two prefixes never mix.
my sub prefix ($storeid, $scfg) { return ($scfg->{'sheepdog-prefix'} // $storeid) . '.' }

my sub cluster_name ($storeid, $scfg, $volname) { return prefix($storeid, $scfg) . join('-', split_name($volname)) }

# Runs an operation on one volume. $verb completes "cannot ... VOLUME" in an error.
my sub on_volume ($storeid, $scfg, $volname, $verb, $operation, %arguments) {
    return ask("$verb $storeid:$volname", $operation, name => cluster_name($storeid, $scfg, $volname), %arguments);
}

my sub placement ($scfg) {
    my $disk_class = lc($scfg->{'sheepdog-class'} // '') =~ s/\Aany\z//r;
    return (redundancy => '' . ($scfg->{'sheepdog-redundancy'} // ''), disk_class => $disk_class);
}

my sub nbd_socket ($scfg) { return $scfg->{'sheepdog-socket'} // $SOCKET }

my sub reconnect_delay ($scfg) { return int($scfg->{'sheepdog-reconnect-delay'} // $RECONNECT_DELAY_S) }

# Returns the NBD export for any client, and the one for a client that reconnects.
my sub exports ($storeid, $scfg, $volname, $snapname) {
    my $name = cluster_name($storeid, $scfg, $volname);
    return $snapname ? ("$name\@$snapname") x 2 : ($name, "$name+reconnect");
}

# The lock of the guest that owns the volume, which can be empty; undefined unless that guest belongs here and uses it.
my sub lock_of_user ($storeid, $volname, @kinds) {
    my (undef, $vmid) = split_name($volname);
    for my $kind (@kinds) {
        open(my $file, '<', "$GUESTS_HERE/$kind/$vmid.conf") or next;
        my $current = join('', <$file>) =~ s/^\[.*//msr;    # the sections are snapshots and pending changes
        last if $current !~ /^(?!unused)\w+:.*[\s=]\Q$storeid:$volname\E(,|$)/m;
        return $current =~ /^lock:\s*(\S+)/m ? $1 : '';
    }
    return undef;
}

# Whether every other host must be fenced: the guest that owns the volume uses it, belongs here, and is not migrating.
my sub is_ours_alone ($storeid, $volname) {
    my $lock = lock_of_user($storeid, $volname, qw(qemu-server lxc));
    return defined $lock && $lock ne 'migrate';
}

my sub require_raw ($format) {
    die "Sheepdog stores only the format raw, not $format\n" if $format ne 'raw';
    return;
}

# ---- declarations

sub api (@) {
    my $running = PVE::Storage::APIVER();
    return $running < $API_TESTED ? $running : $API_TESTED;
}

sub type (@) { return 'sheepdog' }

push @PVE::Storage::Plugin::SHARED_STORAGE, type();

sub plugindata (@) {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => {},
    };
}

# All storage types share one space of names for their properties.
sub properties (@) {
    return {
        'sheepdog-prefix' => {
            description => 'What the names of the volumes start with in the cluster. The default is the storage ID.',
            type => 'string',
            pattern => '[A-Za-z0-9][A-Za-z0-9_.-]{0,63}',
        },
        'sheepdog-redundancy' => {
            description => 'The redundancy of new volumes: 3 for three replicas, 4:2 for an erasure code.',
            type => 'string',
            pattern => '[1-9][0-9]?(:[1-9][0-9]?)?',
        },
        'sheepdog-class' => {
            description => 'The disk class of new volumes, such as ssd. By default they use all disks.',
            type => 'string',
            pattern => '[A-Za-z0-9_-]{1,16}',
        },
        'sheepdog-socket' => {
            description => 'The NBD socket of the Sheepdog node on each host.',
            type => 'string',
            pattern => '/[A-Za-z0-9_./-]+',
            default => $SOCKET,
        },
        'sheepdog-reconnect-delay' => {
            description => 'How many seconds a virtual machine waits for its node before it gets I/O errors.',
            type => 'integer',
            minimum => 10,
            maximum => 365 * 24 * 3600,
            default => $RECONNECT_DELAY_S,
        },
    };
}

sub options ($class, @) {
    my %options = map { $_ => { optional => 1 } } keys $class->properties->%*, qw(nodes disable content bwlimit shared);
    $options{'sheepdog-prefix'}{fixed} = 1;
    return \%options;
}

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snapname = undef, @) {
    my @features =
          $snapname             ? qw(copy clone snapshot)
        : is_template($volname) ? qw(copy clone sparseinit)
        :                         qw(copy snapshot sparseinit template rename);
    return scalar grep { $_ eq $feature } @features;
}

sub volume_snapshot_needs_fsfreeze (@) { return 1 }

sub volume_qemu_snapshot_method (@) { return 'storage' }

# ---- the storage

sub activate_storage ($class, $storeid, $scfg, @) {
    my $socket = nbd_socket($scfg);
    die "storage '$storeid' needs a Sheepdog node on this host that serves NBD at $socket; "
        . "see 'systemctl status sheepdog', 'sheep join --help' and 'dog cluster local-access'\n"
        if !-S $socket;
    return 1;
}

sub deactivate_storage (@) { return 1 }

sub status ($class, $storeid, $scfg, @) {
    my $space = ask("get the status of storage '$storeid'", 'status', placement($scfg));
    return ($space->{total}, $space->{available}, $space->{total} - $space->{available}, 1);
}

sub list_images ($class, $storeid, $scfg, $vmid = undef, $vollist = undef, @) {
    my $prefix = prefix($storeid, $scfg);
    my %wanted = map { $_ => 1 } @{ $vollist // [] };
    # Each allocation lists the disks of its guest, which must not cost as much as listing the whole storage.
    my %owners = map { $_ => 1 } $vollist ? map { /:(?:vm|base)-([0-9]+)-/ } @$vollist : $vmid // ();
    my ($only) = keys %owners == 1 ? keys %owners : ();
    my @prefixes = defined $only ? map { "$prefix$_-$only-" } qw(base vm) : $prefix;
    my @images;
    for my $volume (ask("list storage '$storeid'", 'volumes', prefixes => \@prefixes)->@*) {
        my ($volname, undef, $owner) = $volume->{name} =~ /\A\Q$prefix\E($NAME)\z/ or next;
        next if $vollist ? !$wanted{"$storeid:$volname"} : defined $vmid && $owner ne $vmid;
        my %sizes = $volume->%{qw(size used ctime)};
        push @images, { volid => "$storeid:$volname", vmid => $owner, format => 'raw', %sizes };
    }
    return \@images;
}

# ---- volumes

# A clone does not depend on its template, so its name does not mention one.
sub parse_volname ($class, $volname, @) {
    my @parts = split_name($volname);
    return ('images', join('-', @parts), $parts[1], undef, undef, $parts[0] eq 'base' ? 1 : undef, 'raw');
}

sub volume_size_info ($class, $scfg, $storeid, $volname, @) {
    my $volume = on_volume($storeid, $scfg, $volname, 'find', 'describe');
    return wantarray ? ($volume->{size}, 'raw', $volume->{used}, undef, $volume->{ctime}) : $volume->{size};
}

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $volname, $size_kib, @) {
    require_raw($format);
    $volname ||= $class->find_free_diskname($storeid, $scfg, $vmid, $format);
    die "the name '$volname' must start with vm-$vmid-\n" if index($volname, "vm-$vmid-") != 0;
    on_volume($storeid, $scfg, $volname, 'create', 'create', size_bytes => int($size_kib * 1024), placement($scfg));
    return $volname;
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    # Saved memory, cloud-init drives and the scratch disks of backups would only fill the trash.
    my $is_scratch = (split_name($volname))[2] =~ /\A(state-|cloudinit\z|fleece-)/;
    on_volume($storeid, $scfg, $volname, 'delete', 'delete', permanent => $is_scratch ? \1 : \0);
    return undef;    # there is nothing left for a worker to do
}

sub volume_resize ($class, $scfg, $storeid, $volname, $size, $running = 0, $snapname = undef, @) {
    die "a snapshot or a template on Sheepdog cannot be resized\n" if $snapname || is_template($volname);
    my $monitor = $running ? "$MONITORS/" . (split_name($volname))[1] . '.qmp' : '';
    on_volume($storeid, $scfg, $volname, 'resize', 'resize', size_bytes => int($size), monitor => $monitor);
    return;
}

sub rename_volume ($class, $scfg, $storeid, $volname, $vmid, $target = undef, @) {
    die "a template on Sheepdog cannot be renamed\n" if is_template($volname);
    $target ||= $class->find_free_diskname($storeid, $scfg, $vmid, 'raw');
    on_volume($storeid, $scfg, $volname, 'rename', 'rename', target => cluster_name($storeid, $scfg, $target));
    return "$storeid:$target";
}

# ---- snapshots and templates

sub volume_snapshot ($class, $scfg, $storeid, $volname, $snapname, @) {
    return on_volume($storeid, $scfg, $volname, 'take a snapshot of', 'take_snapshot', tag => "$snapname");
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snapname, @) {
    return on_volume($storeid, $scfg, $volname, 'delete a snapshot of', 'delete_snapshot', tag => "$snapname");
}

sub volume_snapshot_info ($class, $scfg, $storeid, $volname, @) {
    return on_volume($storeid, $scfg, $volname, 'list the snapshots of', 'snapshots');
}

# Any snapshot will do, and the newer ones stay.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snapname, @) {
    die "$storeid:$volname has no snapshot '$snapname'\n"
        if !$class->volume_snapshot_info($scfg, $storeid, $volname)->{$snapname};
    return 1;
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snapname, @) {
    return on_volume($storeid, $scfg, $volname, 'roll back', 'roll_back', tag => "$snapname");
}

sub rename_snapshot (@) { die "a snapshot on Sheepdog cannot be renamed\n" }

sub create_base ($class, $storeid, $scfg, $volname, @) {
    die "$storeid:$volname is a template already\n" if is_template($volname);
    my $base = $volname =~ s/\Avm/base/r;
    my $target = cluster_name($storeid, $scfg, $base);
    on_volume($storeid, $scfg, $volname, 'make a template of', 'make_template', target => $target);
    return $base;
}

sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snapname = undef, @) {
    die "a linked clone needs a template or a snapshot, and $storeid:$volname is neither\n"
        if !$snapname && !is_template($volname);
    my $clone = $class->find_free_diskname($storeid, $scfg, $vmid, 'raw');
    my $target = cluster_name($storeid, $scfg, $clone);
    on_volume($storeid, $scfg, $volname, 'clone', 'clone', tag => $snapname // '', target => $target, placement($scfg));
    return $clone;
}

# ---- access from this host

# Every host can read, so snapshots and templates need nothing.
sub activate_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    return 1 if $snapname || is_template($volname);
    # Without the quorum, this host may not know that the guest has moved, and would undo its own fencing.
    PVE::Cluster::check_cfs_quorum();
    on_volume($storeid, $scfg, $volname, 'activate', 'activate', fence => is_ours_alone($storeid, $volname) ? \1 : \0);
    return 1;
}

sub deactivate_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    return $class->unmap_volume($storeid, $scfg, $volname, $snapname) if $snapname;
    on_volume($storeid, $scfg, $volname, 'deactivate', 'deactivate');
    return 1;
}

sub map_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    my %how = (tag => $snapname // '', read_only => is_template($volname) ? \1 : \0, nbd_socket => nbd_socket($scfg));
    return on_volume($storeid, $scfg, $volname, 'map', 'map', %how);
}

sub unmap_volume ($class, $storeid, $scfg, $volname, $snapname = undef, @) {
    on_volume($storeid, $scfg, $volname, 'unmap', 'unmap', tag => $snapname // '');
    return 1;
}

# Proxmox VE gives this path to qemu-img, and puts it into "-drive file=PATH,..." for machine versions before 10.0.
# An NBD URI cannot carry reconnect-delay, so the fragment does: qemu-img ignores a fragment, whereas -drive splits it
# at the commas and keeps the last "file". Either way, only a client that reconnects gets the export with +reconnect.
#
# A live restore or live import puts the path into "file.file.filename=PATH", where QEMU accepts no URI, so it gets a
# mapped device. They show in a virtual machine that has its disks and still has the lock "create" or "import".
sub path ($class, $scfg, $volname, $storeid, $snapname = undef, @) {
    my ($plain, $reconnecting) =
        map { "nbd+unix:///$_?socket=" . nbd_socket($scfg) } exports($storeid, $scfg, $volname, $snapname);
    my $path = "$plain#,file=$reconnecting,file.reconnect-delay=" . reconnect_delay($scfg);
    $path = $class->map_volume($storeid, $scfg, $volname)
        if !$snapname && (lock_of_user($storeid, $volname, 'qemu-server') // '') =~ /\A(?:create|import)\z/;
    return wantarray ? ($path, (split_name($volname))[1], 'images') : $path;
}

sub qemu_blockdev_options ($class, $scfg, $storeid, $volname, $machine_version = undef, $options = undef, @) {
    my (undef, $export) = exports($storeid, $scfg, $volname, $options && $options->{'snapshot-name'});
    return {
        driver => 'nbd',
        server => { type => 'unix', path => '' . nbd_socket($scfg) },
        export => $export,
        'reconnect-delay' => reconnect_delay($scfg),
    };
}

# ---- import and export

sub volume_import_formats ($class, $scfg, $storeid, $volname, $snapname = undef, $since = undef, $with_all = undef, @) {
    return defined $since || $with_all ? () : ($STREAM_FORMAT);
}

sub volume_export_formats ($class, @arguments) { return $class->volume_import_formats(@arguments) }

my sub require_plain_stream ($format, $since, $with_all) {
    die "Sheepdog imports and exports only the format $STREAM_FORMAT, not $format\n" if $format ne $STREAM_FORMAT;
    die "the format $STREAM_FORMAT holds neither snapshots nor changes since one\n" if defined $since || $with_all;
    return;
}

sub volume_export ($class, $scfg, $storeid, $stream, $volname, $format, $snapname = undef, $since = undef,
    $with_all = undef, @)
{
    require_plain_stream($format, $since, $with_all);
    my $name = cluster_name($storeid, $scfg, $volname);
    return ask_with_stream($stream, "export $storeid:$volname", 'export_stream', name => $name, tag => $snapname // '');
}

sub volume_import ($class, $scfg, $storeid, $stream, $volname, $format, $snapname = undef, $since = undef,
    $with_all = undef, $may_rename = undef, @)
{
    require_plain_stream($format, $since, $with_all);
    my ($kind, $vmid) = split_name($volname);
    my $taken = $class->list_images($storeid, $scfg, undef, ["$storeid:$volname"])->@*;
    die "$storeid:$volname exists already\n" if $taken && !$may_rename;
    # A template is filled as an ordinary volume, so that an incomplete one is never cloned.
    $volname = $taken ? $class->find_free_diskname($storeid, $scfg, $vmid, 'raw') : $volname =~ s/\Abase/vm/r;
    my $name = cluster_name($storeid, $scfg, $volname);
    ask_with_stream($stream, "import $storeid:$volname", 'import_stream', name => $name, placement($scfg));
    return "$storeid:" . ($kind eq 'base' ? $class->create_base($storeid, $scfg, $volname) : $volname);
}

1;
